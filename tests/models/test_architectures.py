"""The model `pretrained` on many architectures; transformers and peft compute the right values."""

import json

import pytest
import torch
from tiny_models import LABELS, TEXTS, TOKENS, config_of, spec_of
from torch.nn import functional as F

import teleport_bench as tb
from teleport_bench.record.corrections import faults_of

transformers = pytest.importorskip("transformers")
peft = pytest.importorskip("peft")

pytestmark = [
    pytest.mark.filterwarnings("ignore:teleport_bench. computing the models"),
]


TARGETS = {
    "openai-gpt": ["c_attn"],
    "mixtral": ["v_proj"],
    "mamba": ["in_proj"],
    "rwkv": ["key"],
    "xlnet": ["layer_1"],
    "xlm": ["q_lin"],
    "distilbert": ["q_lin"],
    "mpnet": ["q"],
    "modernbert": ["Wqkv"],
    **{kind: ["query"] for kind in ("albert", "camembert")},
}
"""The adapted modules of architectures for which peft has no choice."""


def saved_model(auto_class, kind, folder, **options):
    torch.manual_seed(0)
    auto_class.from_config(config_of(kind, **options)).save_pretrained(folder)
    return str(folder)


def kept(spec, folder):
    record = tb.run(spec, "cpu", keep="mean")
    assert record.status == "finished", record.error
    assert record.curves["test_loss"][-1] != record.curves["test_loss"][0]
    return record, tb.save_models(record, folder)[0]


def next_token_loss(model):
    model.config.rescale_every = 0  # RWKV's approximation for float16
    logits = model.eval()(input_ids=TOKENS[:, :-1]).logits
    return F.cross_entropy(logits.mT, TOKENS[:, 1:]).item()


CAUSAL = "gpt2 gpt_neox gptj gpt_bigcode openai-gpt opt bloom falcon phi llama mistral qwen2 gemma"
CAUSAL += " mixtral mamba rwkv"


@pytest.mark.parametrize("adapts", [True, False], ids=["lora", "whole"])
@pytest.mark.parametrize("kind", CAUSAL.split())
def test_a_kept_language_model_has_the_recorded_loss(kind, adapts, tmp_path):
    auto_class = transformers.AutoModelForCausalLM
    # with their small default weights, adapters of these two hardly change the loss
    options = {"initializer_range": 0.3} if kind in ("bloom", "openai-gpt") else {}
    source = saved_model(auto_class, kind, tmp_path / "base", **options)
    lora = {"rank": 2, "targets": TARGETS.get(kind, [])} if adapts else None
    record, folder = kept(spec_of({"source": source, "lora": lora}), tmp_path)
    start = next_token_loss(auto_class.from_pretrained(source))
    assert record.curves["test_loss"][0] == pytest.approx(start, rel=1e-5)
    model = (peft.AutoPeftModelForCausalLM if adapts else auto_class).from_pretrained(folder)
    assert record.final("test_loss") == pytest.approx(next_token_loss(model), rel=1e-5)


@pytest.mark.parametrize("kind", ["bert", "roberta", "electra", "xlm", "xlnet"])
def test_a_model_that_reads_ahead_is_refused(kind, tmp_path):
    source = saved_model(transformers.AutoModelForCausalLM, kind, tmp_path)
    with pytest.raises(tb.UserError, match="reads ahead"):
        spec_of({"source": source}).check()


@pytest.mark.parametrize(("kind", "flag"), [("bert", "is_decoder"), ("xlm", "causal")])
def test_an_encoder_with_a_causal_mask_is_accepted(kind, flag, tmp_path):
    source = saved_model(transformers.AutoModelForCausalLM, kind, tmp_path, **{flag: True})
    assert tb.run(spec_of({"source": source}), "cpu").status == "finished"


def test_a_module_that_converts_frozen_weights_for_evaluations_is_refused():
    model = transformers.AutoModelForCausalLM.from_config(config_of("rwkv", use_cache=False))
    model.rwkv.requires_grad_(False)
    problem = tb.from_module(model, TOKENS, TOKENS, loss="next_token")
    with pytest.raises(tb.UserError, match="rescale_every = 0"):
        tb.RunSpec(algorithm="dsgd", nodes=2, lr=0.1, rounds=2, problem=problem).check()


CLASSIFIERS = "bert roberta xlm-roberta camembert electra albert distilbert deberta-v2 mpnet"
CLASSIFIERS += " modernbert xlnet xlm gpt2 gpt_neox llama"


@pytest.mark.parametrize("n_labels", [None, 2], ids=["no head", "another head"])
@pytest.mark.parametrize("kind", CLASSIFIERS.split())
def test_peft_loads_the_adapter_of_a_classifier(kind, n_labels, tmp_path):
    classifier = transformers.AutoModelForSequenceClassification
    auto_class = classifier if n_labels else transformers.AutoModel
    source = saved_model(auto_class, kind, tmp_path / "base")
    lora = {"rank": 2, "targets": TARGETS.get(kind, [])}
    record, folder = kept(spec_of({"source": source, "lora": lora}, classifies=True), tmp_path)
    base = classifier.from_pretrained(source, num_labels=3, ignore_mismatched_sizes=True)
    model = peft.PeftModel.from_pretrained(base, folder, is_trainable=True).eval()
    loss = F.cross_entropy(model(**TEXTS).logits, LABELS).item()
    assert record.final("test_loss") == pytest.approx(loss, rel=1e-5)
    assert abs(record.final("test_loss") - record.curves["test_loss"][0]) > 1e-4  # the head learns
    assert record.problem["parameters"] == model.get_nb_trainable_parameters()[0]


@pytest.mark.parametrize("classifies", [True, False])
def test_only_earlier_adapters_of_classifiers_are_outdated(classifies, tmp_path):
    source = saved_model(transformers.AutoModelForCausalLM, "gpt2", tmp_path)
    record = tb.run(spec_of({"source": source, "lora": {"rank": 2}}, classifies=classifies), "cpu")
    made = record.made.model_copy(update={"code": record.made.code | {"corrections": 2}})
    faults = faults_of(record.model_copy(update={"made": made}), record.id)
    assert ["LoRA" in fault for fault in faults] == ([True] if classifies else [])


def test_a_kept_adapter_names_the_revision_of_its_model(tmp_path, monkeypatch):
    """The model is in a cache of the hub, whose main branch has other weights."""
    from huggingface_hub import constants

    repository = tmp_path / "cache" / "models--someone--tiny"
    (repository / "refs").mkdir(parents=True)
    for branch, commit, spread in (("main", 40 * "a", 0.02), ("v1", 40 * "b", 0.5)):
        (repository / "refs" / branch).write_text(commit)
        snapshot = repository / "snapshots" / commit
        saved_model(transformers.AutoModelForCausalLM, "gpt2", snapshot, initializer_range=spread)
    monkeypatch.setattr(constants, "HF_HUB_CACHE", str(tmp_path / "cache"))
    monkeypatch.setattr(constants, "HF_HUB_OFFLINE", True)
    options = {"source": "someone/tiny", "revision": "v1", "lora": {"rank": 2}}
    record, folder = kept(spec_of(options), tmp_path)
    assert json.loads((folder / "adapter_config.json").read_text())["revision"] == "v1"
    model = peft.AutoPeftModelForCausalLM.from_pretrained(folder)
    assert record.final("test_loss") == pytest.approx(next_token_loss(model), rel=1e-5)
