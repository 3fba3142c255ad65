"""Chat templates: every answer is trained on whole, once, and with its end, or the chat is refused with what is lost."""

from __future__ import annotations

import json
from functools import cache
from itertools import groupby

import pytest
from hypothesis import given
from hypothesis import strategies as st
from lightning_dopt.recipes.llm.finetune import rows
from lightning_dopt.recipes.llm.finetune.chats import ChatTokens, LostError
from lightning_dopt.recipes.llm.finetune.pretrained import Tokenization
from lightning_dopt.recipes.llm.finetune.records import Chat, Columns
from lightning_dopt.recipes.llm.finetune.stored import shifted

from tests.recipes.tokenizing import tokenize
from tests.support.properties import examples
from tests.support.tiny_lm import CHATML, tokenizer


def turns(*texts):
    return [{"role": ("user", "assistant")[k % 2], "content": text} for k, text in enumerate(texts)]


@cache
def shared_tokenizer():
    made = tokenizer()
    made.add_special_tokens(
        {"bos_token": "<s>", "additional_special_tokens": ["<|user|>", "<|assistant|>", "<|tool|>"]}
    )
    return made


def trained_passages(template, messages):
    """Return the passages with a loss, the text of each example, and the tokens that end an answer."""
    made = shared_tokenizer()
    made.chat_template = template
    tokens, passages, texts = ChatTokens(made), [], []
    for ids, trained in tokens.tokens(tokens.drafts(Columns(None).record(messages))):
        runs = groupby(zip(ids, trained, strict=True), key=lambda pair: pair[1])
        passages += [made.decode([token for token, _ in run]) for flag, run in runs if flag]
        texts.append(made.decode(ids))
    return passages, texts, tokens.ends


TEMPLATES = {
    "without markers": (CHATML, ["b<|end|>", "user d<|end|>"]),
    "with markers, and no end": (
        "{% for m in messages %}{{ m.role }}:{% if m.role == 'assistant' %}\n  {%- generation %}\n{{ m.content }}."
        "{% endgeneration %}{% else %}{{ m.content }}{% endif %}{% endfor %}",
        ["b.<|eos|>", "user d.<|eos|>"],
    ),
    "none": (None, [" b<|eos|>", " user d<|eos|>"]),
    "no generation prompt": (CHATML.partition("{% if")[0], ["b<|end|>", "user d<|end|>"]),
    "always a generation prompt": (CHATML.replace("add_generation_prompt", "true"), ["b<|end|>", "user d<|end|>"]),
    "the last turn differs": (
        CHATML.replace("{{ m.content }}", "{{ '(thinks)' if loop.last and m.role == 'assistant' }}{{ m.content }}"),
        ["b<|end|>", "(thinks)user d<|end|>"],
    ),
}


@pytest.mark.parametrize("name", TEMPLATES)
def test_only_answers_and_their_ends_are_trained_on(name: str) -> None:
    template, answers = TEMPLATES[name]
    assert trained_passages(template, turns("b", "b", "c", "user d"))[0] == answers  # they stand elsewhere, too


# ---------------------------------------------------------------------- drawn templates and chats

CONTENT = {
    "kept": "m.content",
    "trimmed": "m.content | trim",
    "no reasoning": "m.content.split('</think>')[-1]",
    "reasoning in the last turn": "m.content if loop.last else m.content.split('</think>')[-1]",
}
ARGUMENTS = {
    "object": "c.function.arguments | tojson",
    "text": "'' + c.function.arguments",
    "either": "c.function.arguments",
    "dropped": None,
}
TRAITS = st.fixed_dictionaries(
    {
        "content": st.sampled_from(list(CONTENT)),
        "arguments": st.sampled_from(list(ARGUMENTS)),
        "end": st.sampled_from(["always", "not last", "next role", "none"]),
        "markers": st.sampled_from(["none", "with the end", "without the end"]),
        "starts": st.integers(0, 2),
        "prompts": st.booleans(),
    }
)
ANSWERS = st.fixed_dictionaries(
    {
        "before": st.sampled_from(["", "    ", "\t", "\n "]),
        "text": st.text('ab "\\\né', max_size=4),
        "after": st.sampled_from(["", "\n", " "]),
        "thinks": st.booleans(),
        "call": st.sampled_from([None, None, "object", "text"]),
        "counts": st.sampled_from([True, True, False]),
    }
)


def template_with(content, arguments, end, markers, starts, prompts):
    header = "<|{}|>" if end == "next role" else "## {}: "
    closing = {"always": "<|end|>", "not last": "{{ '<|end|>' if not loop.last }}"}.get(end, "")
    body = f"{{{{ {CONTENT[content]} }}}}"
    if ARGUMENTS[arguments]:
        body += f"{{% for c in m.tool_calls or [] %}}[{{{{ c.function.name }}}} {{{{ {ARGUMENTS[arguments]} }}}}]{{% endfor %}}"
    answer = {
        "none": body + closing,
        "with the end": f"{{% generation %}}{body}{closing}{{% endgeneration %}}",
        "without the end": f"{{% generation %}}{body}{{% endgeneration %}}{closing}",
    }[markers]
    turn = f"{header.format('{{ m.role }}')}{{% if m.role == 'assistant' %}}{answer}{{% else %}}{body}{closing}{{% endif %}}"
    prompt = f"{{% if add_generation_prompt %}}{header.format('assistant')}{{% endif %}}" * prompts
    return f"{'<s>' * starts}{{% for m in messages %}}{turn}{{% endfor %}}{prompt}"


@pytest.mark.slow
@examples(60)
@given(TRAITS, st.lists(ANSWERS, min_size=1, max_size=3))
def test_each_answer_is_trained_on_whole_once_and_with_its_end(traits, answers) -> None:
    messages, wanted, calls = [], [], False
    for k, answer in enumerate(answers):
        visible = f"{answer['before']}A{k}{answer['text']}{answer['after']}"
        message = {"role": "assistant", "content": f"<think>R{k}</think>" * answer["thinks"] + visible}
        parts = [visible.lstrip("\n") if answer["thinks"] else visible, *[f"R{k}"] * answer["thinks"]]
        messages += [{"role": "user", "content": f"Q{k}"}, message]
        if answer["call"]:
            arguments = {"key": f"V{k}{answer['text']}"}
            as_json = json.dumps(arguments, ensure_ascii=False)
            function = {"name": f"F{k}", "arguments": as_json if answer["call"] == "text" else arguments}
            message["tool_calls"] = [{"function": function}]
            messages.append({"role": "tool", "content": f"Q{k} result"})
            parts.append(f"[F{k} {as_json}]")
        if answer["counts"]:
            wanted.append(parts)
            calls = any("tool_calls" in message for message in messages)
        else:
            message["weight"] = 0
    if calls and traits["arguments"] == "dropped":
        with pytest.raises(LostError, match=r"leaves out .*tool call"):
            trained_passages(template_with(**traits), messages)
        return
    passages, texts, ends = trained_passages(template_with(**traits), messages)
    assert len(passages) == len(wanted)
    for parts in wanted:
        (passage,) = (passage for passage in passages if parts[0] in passage)
        assert [passage.count(part) for part in parts] == [1] * len(parts)
        assert passage.endswith(tuple(ends))
        assert sum(map(passage.count, ends)) == passage.count("A") == 1
        assert "Q" not in passage
    assert all(text.count("<s>") == min(traits["starts"], 1) for text in texts)


# ---------------------------------------------------------------------- single traits


def test_reasoning_goes_where_the_template_takes_it() -> None:
    template = CHATML.replace(
        "{{ m.content }}", "{{ '<think>%s</think>' % (m.thinking or '') if loop.index is even }}{{ m.content }}"
    )
    in_field = [*turns("q"), {"role": "assistant", "reasoning_content": "why", "content": "a"}]
    for messages in (turns("q", "<think>\nwhy\n</think>\n\na"), in_field):
        assert trained_passages(template, messages)[0] == ["<think>why</think>a<|end|>"]
    with pytest.raises(LostError, match="leaves out the reasoning 'why' of message 2"):
        trained_passages(CHATML, in_field)


@pytest.mark.parametrize(
    ("template", "said"),
    [
        (
            CHATML.replace("in messages", "in messages if m.role != 'system'"),
            "leaves out message 1, of the role 'system'",
        ),
        (CHATML.replace("in messages", "in messages if m.role != 'assistant'"), "leaves out the text 'a' of message 3"),
        (CHATML.replace("m.content", "m.content * 2"), "writes each answer twice"),
    ],
)
def test_what_cannot_be_mended_is_refused_with_its_place(template: str, said: str) -> None:
    chat = Chat([{"role": "system", "content": "Be brief."}, *turns("q", "a")])
    with pytest.raises(ValueError, match=f"^a, line 2: the model's template {said}; use a different"):
        tokenize([("a, line 2", chat)], Tokenization("tiny", tokenizer(template)), 99, "")


def test_arguments_of_every_type_are_found(tmp_path) -> None:
    arguments = '{"a": 1.50, "b": [true, null, {"c": "\\u00e9\\n"}], "d": ""}'
    (tmp_path / "a.jsonl").write_text(
        f'[{json.dumps(turns("q")[0])}, {{"role": "assistant", "function_call": {{"name": "f", "arguments": {arguments}}}}}]'
    )
    ((_, chat),) = rows.records(tmp_path / "a.jsonl", Columns(None), None)
    template = template_with("kept", "object", "always", "none", 0, True)
    assert trained_passages(template, chat.messages)[0] == [
        f"[f {json.dumps(json.loads(arguments), ensure_ascii=False)}]<|end|>"
    ]


def test_examples_do_not_depend_on_the_day() -> None:
    assert trained_passages("{{ strftime_now('%d %b %Y') }}" + CHATML, turns("q", "a"))[1][0].startswith("01 Jan 2025")


def test_an_answer_ends_once_and_only_at_its_end() -> None:
    assert trained_passages(CHATML, turns("q", "a<|end|>\n<|eos|>"))[0] == ["a<|end|>"]
    chats = [("line 1", Chat(turns("q", "a"))), ("line 2", Chat(turns("q", "a<|end|>b")))]
    with pytest.warns(UserWarning, match="within an answer are left out; the first is at line 2"):
        assert len(tokenize(chats, Tokenization("tiny", tokenizer()), 99, "")) == 1


def test_an_answer_that_the_tokenizer_cannot_spell_is_left_out() -> None:
    from tokenizers.normalizers import Replace

    made = tokenizer()
    made.backend_tokenizer.normalizer = Replace("東", "")
    chats = [("line 1", Chat(turns("東", "a"))), ("line 2", Chat(turns("q", "a東")))]
    with pytest.warns(UserWarning, match="that the tokenizer lacks are left out; the first is at line 2"):
        assert len(tokenize(chats, Tokenization("tiny", made), 99, "")) == 1


def test_where_the_next_role_ends_an_answer_a_call_ends_with_the_role_of_its_result() -> None:
    template = template_with("kept", "object", "next role", "none", 0, True)
    call = {"role": "assistant", "content": "", "tool_calls": [{"function": {"name": "f", "arguments": {}}}]}
    assert trained_passages(template, [*turns("q"), call])[0] == ["[f {}]<|tool|>"]
    assert trained_passages(template, turns("q", "a"))[0] == ["a<|user|>"]


def test_answers_that_touch_share_one_example() -> None:
    template = (
        "{% for m in messages %}{% if m.role == 'assistant' %}{% generation %}{{ m.content }}<|end|>{% endgeneration %}"
        "{% else %}{{ m.content }}:{% endif %}{% endfor %}"
    )
    passages, texts, _ = trained_passages(template, [*turns("q", "a"), {"role": "assistant", "content": "b"}])
    assert (passages, texts) == (["a<|end|>b<|end|>"], ["q:a<|end|>b<|end|>"])


@pytest.mark.parametrize("adapter", [False, True])
def test_only_an_adapter_also_learns_the_token_at_which_its_pretrained_model_stops(adapter: bool) -> None:
    made = tokenizer(CHATML)
    model = Tokenization("tiny", made, stops=[made.eos_token_id], adapter=adapter)
    example = shifted(*tokenize([("a", Chat(turns("q", "a")))], model, 99, "").row(0))
    assert made.decode(example[1][example[1] >= 0]) == "a<|end|>" + "<|eos|>" * adapter
