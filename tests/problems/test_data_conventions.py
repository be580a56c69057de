"""Labels, images and data sets in the forms that people have them."""

from __future__ import annotations

import random
from typing import Any

import numpy as np
import pytest
import torch
from torch import Tensor, nn
from torch.nn import functional as F

import teleport_bench as tb
from teleport_bench.core.registry import DATA
from teleport_bench.data import Samples, samples_of
from teleport_bench.data.next_tokens import has_unshifted_labels

RANDOM = torch.Generator().manual_seed(0)
TOKENS = torch.randint(9, (20, 6), generator=RANDOM)
MASK = (torch.arange(6) < torch.randint(3, 7, (20, 1), generator=RANDOM)).long()
LABELS = TOKENS.masked_fill(MASK == 0, -100)
POINTS = torch.randn(20, 3, generator=RANDOM)
CLASSES = (POINTS[:, 0] > 0).long()
PIXELS = torch.randint(256, (20, 6, 6), generator=RANDOM, dtype=torch.uint8)


def finished(problem: Any) -> tb.Record:
    record = tb.run(tb.RunSpec(algorithm="dsgd", nodes=2, problem=problem, lr=0.1, rounds=2))
    assert record.status == "finished", record.error
    return record


def run(module: nn.Module, data: Any, **options: Any) -> tb.Record:
    return finished(tb.from_module(module, data, data, validation=data, batch_size=4, **options))


def first_loss(record: tb.Record) -> Any:
    return pytest.approx(record.curves["train_loss"][0], rel=1e-5)


class Bigram(nn.Embedding):
    def forward(self, input_ids: Tensor, attention_mask: Any = None) -> Any:
        return {"logits": super().forward(input_ids)}


@pytest.mark.parametrize(
    "data",
    [
        (TOKENS, LABELS),
        ((TOKENS, MASK), LABELS),
        ({"input_ids": TOKENS, "attention_mask": MASK}, LABELS),
        {"input_ids": TOKENS, "labels": LABELS},
        {"input_ids": TOKENS, "attention_mask": MASK},
        (TOKENS[:, :-1], LABELS[:, 1:]),
    ],
)
def test_labels_are_shifted_once(data: Any) -> None:
    module = Bigram(9, 9)
    scores, following = module(TOKENS)["logits"][:, :-1], LABELS[:, 1:]
    record = run(module, data, loss="next_token")
    assert F.cross_entropy(scores.transpose(1, 2), following).item() == first_loss(record)
    accuracy = (scores.argmax(2) == following).sum() / (following >= 0).sum()
    assert record.curves["test_accuracy"][0] == pytest.approx(accuracy.item())


def test_labels_of_other_tasks_are_not_shifted() -> None:
    hidden = TOKENS.masked_fill(TOKENS < 3, 0)
    assert not has_unshifted_labels(Samples(hidden, TOKENS.masked_fill(TOKENS >= 4, -100)))
    copying = {"input_ids": TOKENS, "decoder_input_ids": F.pad(TOKENS, (1, -1))}
    assert not has_unshifted_labels(Samples(copying, TOKENS))


def test_mistakes_with_next_tokens_are_explained() -> None:
    with pytest.raises(tb.UserError, match=r"no tokens to predict in inputs\['words'\]"):
        run(Bigram(9, 9), {"words": TOKENS}, loss="next_token")

    def shifting(scores: Tensor, labels: Tensor) -> Tensor:
        return F.cross_entropy(scores[:, :-1].transpose(1, 2), labels[:, 1:])

    with pytest.raises(tb.UserError, match="perplexity would measure how well the model copies"):
        run(nn.Embedding(9, 9), (TOKENS, LABELS), loss=shifting, metrics="perplexity")


def test_outputs_without_logits_are_explained() -> None:
    with pytest.raises(tb.UserError, match=r"outputs are \(\(4, 2\), \(1, 2\)\).* with \.logits"):
        run(nn.GRU(3, 2), (POINTS, CLASSES))


@pytest.mark.parametrize("dtype", [torch.int64, torch.float32])
@pytest.mark.parametrize("loss", ["cross_entropy", nn.CrossEntropyLoss()])
def test_signs_are_two_classes_for_cross_entropy(dtype: torch.dtype, loss: Any) -> None:
    module, signs = nn.Linear(3, 2), (2 * CLASSES - 1).to(dtype)
    partition = {"name": "dirichlet", "alpha": 1.0}
    record = run(module, (POINTS, signs), loss=loss, partition_by=partition)
    assert F.cross_entropy(module(POINTS), CLASSES).item() == first_loss(record)


def test_signs_stay_for_other_losses() -> None:
    module, signs = nn.Sequential(nn.Linear(3, 1), nn.Flatten(0)), 2 * CLASSES - 1
    record = run(module, (POINTS, signs), loss=nn.SoftMarginLoss())
    assert F.soft_margin_loss(module(POINTS), signs.float()).item() == first_loss(record)


def convolving() -> nn.Module:
    return nn.Sequential(nn.Conv2d(1, 2, 3), nn.Flatten(), nn.Linear(32, 2))


@pytest.mark.parametrize("images", [PIXELS, PIXELS / 255])
@pytest.mark.parametrize("labels", [CLASSES, 2 * CLASSES - 1])
def test_images_get_the_channel_that_a_module_needs(images: Tensor, labels: Tensor) -> None:
    module = convolving()
    assert run(module, (images, labels)).curves == run(module, (images[:, None], CLASSES)).curves


COLOURED = torch.stack([PIXELS, PIXELS.mT // 2], 1)


def standardised(images: Tensor) -> Tensor:
    std, mean = torch.std_mean(images.float(), (0, 2, 3), correction=0, keepdim=True)
    return (images - mean) / std


def regressor(channels: int, outputs: int) -> nn.Module:
    return nn.Sequential(nn.Conv2d(channels, 2, 3), nn.Flatten(), nn.Linear(32, outputs))


@pytest.mark.parametrize(
    ("module", "images", "targets", "loss"),
    [
        (regressor(2, 1), COLOURED, POINTS[:, 0], "mse"),
        (regressor(2, 3), COLOURED, POINTS, "mse"),
        (regressor(1, 1), PIXELS, POINTS[:, 0], "mse"),
        (regressor(1, 3), PIXELS, POINTS, "mse"),
        (regressor(2, 1), COLOURED, 2 * CLASSES - 1, "mse"),
        (regressor(2, 3), COLOURED, (POINTS > 0).float(), nn.BCEWithLogitsLoss()),
        (regressor(2, 3), COLOURED, POINTS.softmax(1), "cross_entropy"),
        (nn.Conv2d(2, 3, 1), COLOURED, PIXELS % 3, "cross_entropy"),
        (nn.Conv2d(2, 2, 1), COLOURED, None, "mse"),
    ],
    ids=["number", "vector", "grey", "grey and vector", "signs", "tags", "soft", "mask", "none"],
)
def test_images_are_normalised_whatever_their_targets_are(
    module: nn.Module, images: Tensor, targets: Tensor | None, loss: Any
) -> None:
    floats = standardised(images if images.ndim == 4 else images[:, None])
    expected = run(module, (floats, targets), loss=loss)
    record = run(module, (images, targets), loss=loss)
    assert record.made.gradients == expected.made.gradients
    for name in ("train_loss", "objective"):
        assert record.curves[name] == pytest.approx(expected.curves[name], rel=1e-4)


def test_images_with_float_targets_may_come_from_a_data_set_of_torch() -> None:
    module = regressor(2, 3)
    record = run(module, torch.utils.data.TensorDataset(COLOURED, POINTS), loss="mse")
    assert F.mse_loss(module(standardised(COLOURED)), POINTS).item() == first_loss(record)


def test_a_module_that_scales_pixels_itself_gets_them_unchanged() -> None:
    class Scaling(nn.Sequential):
        def forward(self, images: Tensor) -> Tensor:
            return super().forward(images / 255)

    module = Scaling(regressor(2, 3))
    record = run(module, (COLOURED, POINTS), loss="mse")
    assert F.mse_loss(module(COLOURED), POINTS).item() == first_loss(record)


def test_a_module_of_the_wrong_size_is_not_told_about_integers() -> None:
    with pytest.raises(tb.UserError, match=r"to have 3 channels.*inputs are float32"):
        run(regressor(3, 3), (COLOURED, POINTS), loss="mse")


def test_images_are_augmented_unless_their_targets_are_images() -> None:
    problem = tb.from_module(regressor(2, 3), *[(COLOURED, POINTS)] * 2, loss="mse", augment="crop")
    spec = tb.RunSpec(algorithm="dsgd", nodes=2, problem=problem, lr=0.1, rounds=2)
    in_torch = tb.run(spec, compile="off").final("train_loss")
    assert finished(problem).final("train_loss") == pytest.approx(in_torch, rel=1e-4)
    assert finished(problem | {"augment": "none"}).final("train_loss") != pytest.approx(in_torch)
    with pytest.raises(tb.UserError, match="moves the images, but not their targets"):
        run(nn.Conv2d(2, 3, 1), (COLOURED, PIXELS % 3), augment="crop")


def test_a_module_that_takes_samples_without_channels_gets_them_unchanged() -> None:
    module = nn.Sequential(nn.Embedding(256, 1), nn.Flatten(), nn.Linear(36, 2))
    record = run(module, (PIXELS, CLASSES))
    assert F.cross_entropy(module(PIXELS.long()), CLASSES).item() == first_loss(record)


def test_built_in_models_take_registered_images_without_channels() -> None:
    @DATA.register("grey")
    def grey() -> Any:
        return PIXELS, CLASSES

    record = finished({"name": "classification", "model": "mlp", "data": "grey", "batch_size": 4})
    assert record.problem["data"]["shape"] == [1, 6, 6]


class Transformed(torch.utils.data.Dataset[Any]):
    def __init__(self, transform: Any) -> None:
        self.transform = transform

    def __len__(self) -> int:
        return len(POINTS)

    def __getitem__(self, index: int) -> Any:
        return self.transform(POINTS[index]), CLASSES[index]


@pytest.mark.parametrize(
    "transform",
    [
        lambda x: x + torch.randn(3),
        lambda x: -x if random.random() < 1e-9 else x,
        lambda x, rng=np.random.default_rng(0): x * rng.random(),  # noqa: B008
    ],
)
def test_random_transforms_are_refused(transform: Any) -> None:
    with pytest.raises(tb.UserError, match=r"items of Transformed are random.* augment="):
        samples_of(Transformed(transform))


def seeded_noise(x: Any) -> Any:
    seed = int(1000 * x.abs().sum())
    torch.manual_seed(seed)
    random.seed(seed)
    return x + torch.randn(3) + random.random()


def test_items_that_seed_their_generators_are_not_random() -> None:
    expected = torch.stack([seeded_noise(x) for x in POINTS])
    assert np.array_equal(samples_of(Transformed(seeded_noise)).inputs, expected)


def test_seeding_one_generator_does_not_excuse_a_rare_draw_from_another() -> None:
    def transform(x: Any) -> Any:
        torch.manual_seed(0)
        return -x if random.random() < 1e-9 else x

    with pytest.raises(tb.UserError, match="are random"):
        samples_of(Transformed(transform))


def test_a_fixed_transform_is_not_reported() -> None:
    assert np.array_equal(samples_of(Transformed(torch.neg)).inputs, -POINTS)


@pytest.fixture(scope="module")
def datasets() -> Any:
    return pytest.importorskip("datasets", reason="the package datasets is not installed")


@pytest.mark.parametrize("form", [None, "torch", "transform"])
def test_a_tokenised_data_set_of_hugging_face_is_read(datasets: Any, form: str | None) -> None:
    inputs = {"input_ids": TOKENS, "attention_mask": MASK}
    columns = {name: t.tolist() for name, t in (inputs | {"labels": LABELS}).items()}
    dataset = datasets.Dataset.from_dict(columns | {"text": ["a"] * 20})
    dataset = dataset.with_transform(dict) if form == "transform" else dataset.with_format(form)
    assert samples_of(dataset).digest() == Samples(inputs, LABELS).digest()


def test_images_and_tables_of_hugging_face_train(datasets: Any) -> None:
    image = pytest.importorskip("PIL.Image")
    pictures = [image.fromarray(pixels) for pixels in PIXELS.numpy()]
    dataset = datasets.Dataset.from_dict({"image": pictures, "label": CLASSES.tolist()})
    module = convolving()
    assert run(module, dataset).curves == run(module, (PIXELS[:, None], CLASSES)).curves

    columns = dict(zip("abc", POINTS.T.tolist(), strict=True))
    table = datasets.Dataset.from_dict(columns | {"id": range(20), "kind": CLASSES.tolist()})
    table = table.cast_column("kind", datasets.ClassLabel(num_classes=2))
    table.set_format("torch", ["a", "b", "c", "kind"])
    assert samples_of(table).digest() == Samples(POINTS, CLASSES).digest()


@pytest.mark.parametrize(
    ("columns", "message"),
    [
        ({"text": ["a", "b"], "label": [0, 1]}, "tokenise its texts"),
        ({"input_ids": [[1], [1, 2]]}, "'input_ids' does not have numbers of one shape"),
        ({"x": [1.0, 2.0], "label": ["a", "b"]}, "class_encode_column"),
        ({"x": [1.0, None], "label": [0, 1]}, "not finite"),
        ({"x": []}, "has no rows"),
    ],
)
def test_unusable_columns_are_explained(datasets: Any, columns: Any, message: str) -> None:
    with pytest.raises(tb.UserError, match=message):
        samples_of(datasets.Dataset.from_dict(columns))
