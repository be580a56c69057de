"""Models of transformers and peft train as in a plain loop, which uses their own losses.

Some tests build tiny models from configs, and others load them from the hub. With
`-s`, they print their differences, of which docs/reference/modules.md has the largest.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, NamedTuple

import pytest
import torch
from plain_loop import Compared, compare_with_loop
from torch import Tensor, nn

import teleport_bench as tb

pytestmark = [
    pytest.mark.filterwarnings("ignore:teleport_bench. computing the models:RuntimeWarning"),
    pytest.mark.filterwarnings("ignore:None of the inputs have requires_grad"),  # in evaluations
    pytest.mark.filterwarnings("ignore:`gradient_checkpointing_enable` is deprecated"),
]

RANDOM = torch.Generator().manual_seed(0)
TOKENS = torch.randint(5, 50, (8, 8), generator=RANDOM)
MASK = (torch.arange(8) < torch.randint(4, 9, (8, 1), generator=RANDOM)).long()
TEXTS = {"input_ids": TOKENS, "attention_mask": MASK}
LABELS = TOKENS.masked_fill(MASK == 0, -100)
CLASSES = torch.arange(8) % 2
IMAGES = {"pixel_values": torch.randn(8, 3, 42, 42, generator=RANDOM)}
ANSWERS = TOKENS.flip(0)[:, :4].contiguous()
PAIRS = TEXTS | {"decoder_input_ids": nn.functional.pad(ANSWERS, (1, -1))}

ENCODER = {"hidden_size": 8, "num_hidden_layers": 1, "num_attention_heads": 2}


class Family(NamedTuple):
    """A model of the hub, the settings of a tiny one like it, and data for both."""

    source: str
    auto_class: str
    model_type: str
    tiny: dict[str, Any]
    data: tuple[dict[str, Tensor], Tensor]
    loss: str = "cross_entropy"


GPT2 = Family(
    "distilbert/distilgpt2",
    "AutoModelForCausalLM",
    "gpt2",
    ENCODER | {"vocab_size": 50, "n_positions": 8, "bos_token_id": 0, "eos_token_id": 0},
    (TEXTS, LABELS),
    "next_token",
)
BERT = Family(
    "sentence-transformers/all-MiniLM-L6-v2",
    "AutoModelForSequenceClassification",
    "bert",
    ENCODER | {"vocab_size": 50, "intermediate_size": 8, "max_position_embeddings": 8},
    (TEXTS, CLASSES),
)
T5 = Family(
    "google-t5/t5-small",
    "AutoModelForSeq2SeqLM",
    "t5",
    {"vocab_size": 50, "d_model": 8, "d_kv": 4, "d_ff": 8, "num_layers": 1, "num_heads": 2},
    (PAIRS, ANSWERS),
    "next_token",
)
RESNET = Family(
    "microsoft/resnet-50",
    "AutoModelForImageClassification",
    "resnet",
    {"embedding_size": 4, "hidden_sizes": [8], "depths": [1], "hidden_act": "silu"},
    (IMAGES, CLASSES),
)
DINO = Family(
    "facebook/dinov2-small",
    "AutoModelForImageClassification",
    "dinov2",
    ENCODER | {"image_size": 42},
    (IMAGES, CLASSES),
)


def unchanged(model: Any) -> Any:
    return model


def with_lora(model: Any) -> Any:
    peft = pytest.importorskip("peft", reason="the extra pretrained is not installed")
    is_gpt2 = model.config.model_type == "gpt2"
    return peft.get_peft_model(
        model, peft.LoraConfig(r=4, lora_dropout=0.1, fan_in_fan_out=is_gpt2)
    )


def checkpointed(model: Any, *, reentrant: bool = False) -> Any:
    model.gradient_checkpointing_enable({"use_reentrant": reentrant})
    return model


def with_frozen_backbone(model: Any) -> Any:
    model.base_model.requires_grad_(False).eval()
    return model


CASES: dict[str, tuple[Family, Callable[[Any], Any]]] = {
    "bert, dropout": (BERT, unchanged),
    "bert, lora, reentrant checkpointing": (
        BERT,
        lambda m: with_lora(checkpointed(m, reentrant=True)),
    ),
    "bert, lora on bfloat16": (BERT, lambda model: with_lora(model.bfloat16())),
    "gpt2, lora, checkpointing": (GPT2, lambda model: with_lora(checkpointed(model))),
    "t5, lora": (T5, with_lora),
    "resnet, frozen backbone": (RESNET, with_frozen_backbone),
    "resnet, batch norm": (RESNET, unchanged),
    "dinov2, attention": (DINO, unchanged),
    "gpt2, tied weights": (GPT2, unchanged),
}


@pytest.fixture(scope="module")
def transformers() -> Any:
    return pytest.importorskip("transformers", reason="the extra pretrained is not installed")


def model_loss(model: nn.Module, inputs: dict[str, Tensor], targets: Tensor) -> Tensor:
    outputs = model(**inputs, labels=targets)
    if outputs.loss.dtype in (torch.float32, torch.float64):
        return outputs.loss  # type: ignore[no-any-return]
    return nn.functional.cross_entropy(outputs.logits.float(), targets)


def tiny(transformers: Any, family: Family) -> Any:
    config = transformers.AutoConfig.for_model(family.model_type, **family.tiny)
    return getattr(transformers, family.auto_class).from_config(config)


def report(name: str, compared: Compared) -> None:
    way = "vmap" if compared.at_once else "one by one"
    print(f"\n| {name} | {way} | {compared.movement:.1e} | {compared.difference:.1e} |")


@pytest.mark.parametrize("name", CASES)
def test_tiny_models_train_as_in_a_plain_loop(name: str, transformers: Any) -> None:
    family, change = CASES[name]
    module = lambda: change(tiny(transformers, family).train())  # noqa: E731
    nodes = 4 if family.data[0] is IMAGES else 2  # fewer convolve one by one
    compared = compare_with_loop(
        module, family.data, model_loss, loss=family.loss, nodes=nodes, lr=0.05, as_object=True
    )
    report(name, compared)
    assert compared.difference < 1e-3 * compared.movement


SMALLEST = "bert, dropout"
"""The only case that is not slow at its full size. The test above has a tiny model of each."""


@pytest.mark.parametrize(
    "name",
    [pytest.param(name, marks=[pytest.mark.slow] * (name != SMALLEST)) for name in CASES],
)
def test_models_of_the_hub_train_as_in_a_plain_loop(name: str, transformers: Any) -> None:
    family, change = CASES[name]

    def load() -> nn.Module:
        auto_class = getattr(transformers, family.auto_class)
        model = auto_class.from_pretrained(family.source, dtype=torch.float32)
        return change(model.train())  # type: ignore[no-any-return]

    try:
        transformers.AutoConfig.from_pretrained(family.source)
    except OSError as error:
        pytest.skip(f"the hub does not serve {family.source}: {error}")
    options: Any = {"loss": family.loss, "nodes": 2, "lr": 1e-3, "as_object": True}
    if name == "resnet, batch norm":  # 53 norms over batches of two samples amplify rounding errors
        options |= {"precision": "float64", "rounds": 2}
    compared = compare_with_loop(load, family.data, model_loss, **options)
    report(f"{family.source}: {name}", compared)
    assert compared.difference < 1e-2 * compared.movement


def run(module: nn.Module, data: Any, **options: Any) -> tb.Record:
    problem = tb.from_module(module, data, data, validation=data, batch_size=2, **options)
    record = tb.run(tb.RunSpec(algorithm="dsgd", nodes=2, problem=problem, lr=0.1, rounds=1))
    assert record.status == "finished", record.error
    return record


@pytest.mark.parametrize("data", [(TEXTS, LABELS), TEXTS | {"labels": LABELS}, TEXTS])
def test_a_language_model_has_the_loss_of_transformers(data: Any, transformers: Any) -> None:
    model = tiny(transformers, GPT2).eval()
    record = run(model, data, loss="next_token")
    assert record.curves["test_loss"][0] == pytest.approx(model_loss(model, TEXTS, LABELS).item())
    assert record.made.code["libraries"] == {"transformers": transformers.__version__}


def test_a_users_loss_may_shift_the_labels_of_a_model_with_a_cache(transformers: Any) -> None:
    def shifting(outputs: Any, labels: Tensor) -> Tensor:
        return nn.functional.cross_entropy(outputs.logits[:, :-1].mT, labels[:, 1:])

    model = tiny(transformers, GPT2).eval()
    record = run(model, GPT2.data, loss=shifting)
    assert record.curves["test_loss"][0] == pytest.approx(model_loss(model, TEXTS, LABELS).item())


@pytest.mark.parametrize(
    "loss", [nn.CrossEntropyLoss(), lambda out, y: nn.functional.cross_entropy(out.logits, y)]
)
def test_a_users_loss_takes_the_outputs_or_their_logits(loss: Any, transformers: Any) -> None:
    model = tiny(transformers, BERT).eval()
    record = run(model, BERT.data, loss=loss, metrics=["loss", "accuracy"])
    correct = model(**TEXTS).logits.argmax(1) == CLASSES
    assert record.curves["test_loss"][0] == pytest.approx(model_loss(model, *BERT.data).item())
    assert record.curves["test_accuracy"][0] == correct.float().mean()
