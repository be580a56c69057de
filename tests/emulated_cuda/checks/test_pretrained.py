"""Models of transformers train on the device, without asking the hub for code."""

from __future__ import annotations

import json

import pytest
import torch
from tiny_models import TOKENS, config_of, spec_of

import teleport_bench as tb
from emulated_cuda.checks.comparison import assert_like_the_cpu

pytestmark = [
    pytest.mark.gpu,
    pytest.mark.filterwarnings("ignore:teleport_bench. computing the models"),
]


@pytest.fixture
def transformers():
    pytest.importorskip("peft")
    return pytest.importorskip("transformers")


@pytest.fixture(autouse=True)
def requested(monkeypatch):
    """The repositories whose kernels transformers has asked for. None is downloaded."""
    kernels = pytest.importorskip("kernels")
    from huggingface_hub import constants
    from transformers.integrations import hub_kernels

    names = []

    def note(repository, *_, **__):
        names.append(repository)
        raise FileNotFoundError(repository)

    monkeypatch.delenv("USE_HUB_KERNELS", raising=False)
    monkeypatch.setattr(constants, "HF_HUB_OFFLINE", True)
    monkeypatch.setattr(hub_kernels, "get_kernel_hub", note)
    monkeypatch.setattr(kernels.LayerRepository, "load", note)
    return names


def saved(transformers, kind, folder, **options):
    torch.manual_seed(0)
    config = config_of(kind, **options)
    transformers.AutoModelForCausalLM.from_config(config).save_pretrained(folder)
    return str(folder)


NO_DROPOUT = {"resid_pdrop": 0.0, "embd_pdrop": 0.0, "attn_pdrop": 0.0}


@pytest.mark.parametrize("lora", [{"rank": 2}, None])
@pytest.mark.parametrize("kind", ["gpt2", "llama"])
def test_a_model_in_a_folder(kind, lora, transformers, requested, tmp_path):
    source = saved(transformers, kind, tmp_path, **NO_DROPOUT)
    assert_like_the_cpu(spec_of({"source": source, "lora": lora}), engine="torch")
    assert requested == []


def test_a_model_that_the_user_has_loaded(transformers, requested, tmp_path):
    source = saved(transformers, "gpt2", tmp_path, **NO_DROPOUT)
    model = transformers.AutoModelForCausalLM.from_pretrained(source)
    before = model.use_kernels
    for make in (model, lambda: transformers.AutoModelForCausalLM.from_pretrained(source)):
        problem = tb.from_module(make, TOKENS, TOKENS, loss="next_token", batch_size=2)
        spec = tb.RunSpec(algorithm="dsgd", nodes=2, lr=0.1, rounds=2, problem=problem)
        assert_like_the_cpu(spec, engine="torch")
    assert requested == []
    assert model.use_kernels == before


@pytest.mark.parametrize(
    ("kind", "settings"),
    [
        ("llama", {"attn_implementation": "kernels-community/flash-attn"}),
        ("llama", {"_attn_implementation": "flash_attention_2"}),
        ("mixtral", {"experts_implementation": "sonicmoe"}),
        ("rwkv", {}),
    ],
)
def test_a_model_cannot_ask_for_kernels(
    kind, settings, transformers, requested, tmp_path, monkeypatch
):
    source = saved(transformers, kind, tmp_path)
    config = tmp_path / "config.json"
    config.write_text(json.dumps(json.loads(config.read_text()) | settings))
    monkeypatch.setattr(transformers.models.rwkv.modeling_rwkv, "is_ninja_available", lambda: True)
    requested.clear()
    record = tb.run(spec_of({"source": source}), "cuda")
    assert record.status == "finished", record.error
    assert requested == []


def test_the_user_can_ask_for_kernels(transformers, requested, tmp_path, monkeypatch):
    source = saved(transformers, "gpt2", tmp_path)
    monkeypatch.setenv("USE_HUB_KERNELS", "YES")
    tb.run(spec_of({"source": source}), "cuda")
    assert requested
