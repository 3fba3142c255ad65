"""The scores of classifiers equal those of scikit-learn, and take no memory for each pair of classes."""

import pytest
import torch
from lightning_dopt.recipes._common.class_scores import ClassScores, MeanF1, as_text
from torch.nn.functional import one_hot

metrics = pytest.importorskip("sklearn.metrics")
pytestmark = pytest.mark.filterwarnings("ignore:The number of unique classes")


@pytest.mark.parametrize(("classes", "examples"), [(5, 40), (30, 40), (1_000_000, 8), (3000, 1200)])
def test_the_scores_are_those_of_scikit_learn(classes, examples):
    torch.manual_seed(0)
    labels, guesses = torch.randint(classes, (2, examples))
    predicted = guesses.where(torch.rand(examples) < 0.5, labels)
    scores, f1 = ClassScores([f"c{k}" for k in range(classes)], torch.device("cpu")), MeanF1(classes)
    filled = torch.cat([labels, torch.tensor([-100])]), torch.cat([predicted, torch.tensor([0])])
    for batch, outputs in zip(*(each.split(7) for each in filled), strict=True):
        scores.update(one_hot(outputs, classes).float(), batch)
        f1.update(outputs, batch)
    report = scores.report()

    expected = metrics.precision_recall_fscore_support(labels, predicted, zero_division=0)
    for name, values in zip(("precision", "recall", "f1", "examples"), expected, strict=True):
        assert [each[name] for each in report["classes"].values()] == pytest.approx(values)
    assert [report["f1"], float(f1.compute())] == pytest.approx([expected[2].mean()] * 2)
    assert report["acc"] == pytest.approx(metrics.accuracy_score(labels, predicted))
    matrix = metrics.confusion_matrix(labels, predicted)
    assert report.get("confusion_matrix") == (matrix.tolist() if len(matrix) <= 1000 else None)
    assert sum(count for _, _, count in report["mistakes"]) == matrix.sum() - matrix.trace()
    assert ("Most frequent mistakes" in as_text(report)) == (len(matrix) > 20)
