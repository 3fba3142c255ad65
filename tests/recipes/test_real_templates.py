"""With the templates of published models, each answer is trained after the very prompt that the model gets in use."""

import os
from unittest import mock

import pytest
from lightning_dopt.recipes.llm.finetune.chats import ChatTokens, LostError
from lightning_dopt.recipes.llm.finetune.records import Chat, Columns

from tests.support import real_templates
from tests.support.real_templates import TOOLS, calls, tokenizer_of, turns
from tests.support.tiny_lm import tokenizer, tokenizers

pytestmark = pytest.mark.skipif(not real_templates.NAMES, reason="needs trl")
PUBLISHED = [name for name in real_templates.NAMES if not name.endswith("_training")]
FOR_IMAGES = ("idefics2", "idefics3", "llava_next", "smolvlm", "smolvlm_v2")
"""These take only lists of parts as a content."""


def examples(made, chat):
    """Return the text before each trained passage, and that passage."""
    tokens = ChatTokens(made)
    found = []
    for ids, trained in tokens.tokens(tokens.drafts(chat)):
        starts = [k for k, flag in enumerate(trained) if flag and not trained[k - 1]]
        for start in starts:
            end = [*trained, False].index(False, start)
            found.append((made.decode(ids[:start]), made.decode(ids[start:end])))
    return sorted(found, key=lambda pair: pair[0].count("Question") + pair[0].count("Result"))


def prompts_in_use(made, chat, **options):
    answers = [k for k, message in enumerate(chat.messages) if message["role"] == "assistant"]
    options |= {"tools": chat.tools, "tokenize": False, "add_generation_prompt": True}
    return [made.apply_chat_template(chat.messages[:k], **options) for k in answers]


@pytest.mark.slow
@pytest.mark.parametrize("name", [name for name in PUBLISHED if name not in FOR_IMAGES])
def test_each_answer_follows_the_prompt_that_transformers_writes(name):
    made, chat = tokenizer_of(name), Chat(turns(2))
    if "strftime_now" in made.chat_template:
        made.chat_template = ChatTokens(made).template.source  # with a fixed date
    found = examples(made, chat)
    # Mistral writes a space before an answer, which its tokenizer joins to the first word.
    assert [before.rstrip(" ") for before, _ in found] == [each.rstrip(" ") for each in prompts_in_use(made, chat)]
    for k, (before, passage) in enumerate(found):
        assert f"Answer {k}." in passage
        assert "Question" not in passage
        last_turn = before.rpartition("Question")[2] + passage
        assert last_turn.count("<think>") <= last_turn.count("</think>") <= 1


@pytest.mark.parametrize(
    ("name", "options", "prompt", "passage"),
    [
        ("gemma4_v10", {}, "<|turn>model\n<|channel>thought\n<channel|>", "Answer 0.<turn|>"),
        ("gemma4_v10", {"enable_thinking": True}, "<|turn>model\n", "Answer 0.<turn|>"),
        ("qwen3_5_think", {}, "assistant\n<think>\n", "\n</think>\n\nAnswer 0.<|im_end|>"),
        ("qwen3_5_think", {"enable_thinking": False}, "<think>\n\n</think>\n\n", "Answer 0.<|im_end|>"),
        ("qwen3", {"enable_thinking": False}, "<think>\n\n</think>\n\n", "Answer 0.<|im_end|>"),
        ("glm4_7", {}, "<|assistant|><think>", "</think>Answer 0.<|user|>"),
    ],
)
def test_the_options_of_a_row_choose_the_prompt(name, options, prompt, passage):
    made = tokenizer_of(name)
    chat = Columns(None).record({"messages": turns(2), "chat_template_kwargs": options | {"of_another_row": None}})
    found = examples(made, chat)
    assert [before for before, _ in found] == prompts_in_use(made, chat, **options)
    assert found[0][0].endswith(prompt)
    assert found[0][1] == passage


@pytest.mark.parametrize("name", ["gemma4", "gemma4_v10", "qwen3_5_nothink", "gptoss"])
def test_reasoning_is_trained_with_thinking_on(name):
    made, chat = tokenizer_of(name), Chat(calls(2, thinks=True), TOOLS)
    found = examples(made, chat)
    assert [f"Reason {k}." in passage for k, (_, passage) in enumerate(found)] == [True, True, False]
    if name == "gptoss":
        assert found[-1][1] == "<|channel|>final<|message|>Answer.<|return|>"
    else:
        assert found[0][0] == prompts_in_use(made, chat, enable_thinking=True)[0]


def test_an_answer_without_reasoning_closes_the_thought_that_its_prompt_opens():
    before, passage = examples(tokenizer_of("gemma4_v10"), Chat(calls(1, thinks=True), TOOLS))[-1]
    assert before.endswith("<|channel>thought\n")
    assert passage == "<channel|>Answer.<turn|>"


def test_reasoning_with_thinking_off_is_refused():
    with pytest.raises(LostError, match="thinking"):
        examples(tokenizer_of("qwen3_5_think"), Chat(turns(1, thinks=True), options={"enable_thinking": False}))


@pytest.mark.parametrize(
    ("name", "options", "count"),
    [
        ("gemma4", None, 1),
        ("gemma4_v10", None, 2),  # only the first call has an empty thought in its prompt
        ("qwen3_5_think", None, 1),
        ("glm4_7", {"enable_thinking": False}, 1),
    ],
)
def test_a_chat_with_many_calls_costs_about_its_length(name, options, count):
    made, chat = tokenizer_of(name), Chat(calls(12), TOOLS, options)
    assert len(ChatTokens(made).drafts(chat)) == count
    found = examples(made, chat)
    assert [before for before, _ in found] == prompts_in_use(made, chat, **options or {})
    assert not any("Result" in passage for _, passage in found)


@pytest.mark.parametrize("name", ["qwen2_5", "llama3_1", "gemma3", "phi4", "qwen3_5_nothink"])
def test_a_single_answer_has_the_text_of_the_template_that_trl_trains_with(name):
    made = tokenizer_of(name)
    theirs = tokenizer_of(f"{name}_training").apply_chat_template(turns(1), tokenize=False)
    ((before, passage),) = examples(made, Chat(turns(1)))
    assert os.path.commonprefix([before + passage, theirs]) == theirs.rstrip()  # noqa: RUF071


def test_a_token_does_not_span_the_end_of_the_prompt():
    made = tokenizer_of("qwen3_5_think")
    vocabulary = tokenizer().get_vocab()
    made.backend_tokenizer.model = tokenizers.models.BPE(vocabulary | {"ĊĊ": len(made)}, [("Ċ", "Ċ")])
    tokens, chat = ChatTokens(made), Chat(turns(1))
    ((ids, trained),) = tokens.tokens(tokens.drafts(chat))
    assert ids[: trained.index(True)] == made.encode(prompts_in_use(made, chat)[0])
    assert made.convert_ids_to_tokens(ids[trained.index(True) :][:2]) == ["Ċ", "</think>"]
    assert "ĊĊ" in made.tokenize(made.decode(ids))


def test_a_long_chat_is_written_a_few_times_for_each_answer():
    made = tokenizer_of("qwen3_5_think")
    tokens = ChatTokens(made)
    with mock.patch.object(made, "apply_chat_template", wraps=made.apply_chat_template) as written:
        assert len(tokens.drafts(Chat(turns(20)))) == 20
    assert written.call_count <= 4 * 20
