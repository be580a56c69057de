"""Tiny models of many architectures of transformers, with random weights."""

from __future__ import annotations

from typing import Any

import torch

import teleport_bench as tb

N_TOKENS = 32
TOKENS = torch.randint(5, N_TOKENS, (24, 7), generator=torch.Generator().manual_seed(0))
TEXTS = {"input_ids": TOKENS, "attention_mask": torch.ones_like(TOKENS)}
LABELS = torch.arange(24) % 3

USUAL = {"hidden_size": 16, "num_hidden_layers": 1, "num_attention_heads": 2}
DENSE = USUAL | {"intermediate_size": 16}
GROUPED = DENSE | {"num_key_value_heads": 1, "head_dim": 8}
SIZES: dict[str, dict[str, Any]] = {
    **dict.fromkeys(("gpt2", "gpt_bigcode", "bloom", "falcon", "openai-gpt"), USUAL),
    **dict.fromkeys(("llama", "mistral", "qwen2", "gemma", "mixtral"), GROUPED),
    **dict.fromkeys(("gpt_neox", "phi", "bert", "roberta", "xlm-roberta", "camembert"), DENSE),
    **dict.fromkeys(("deberta-v2", "mpnet", "modernbert"), DENSE),
    **{kind: DENSE | {"embedding_size": 8} for kind in ("electra", "albert")},
    "gptj": USUAL | {"rotary_dim": 4},
    "opt": USUAL | {"ffn_dim": 16, "word_embed_proj_dim": 16},
    "distilbert": USUAL | {"hidden_dim": 16},
    "xlm": USUAL,
    "xlnet": {"d_model": 16, "n_layer": 1, "n_head": 2, "d_head": 8, "d_inner": 16},
    "mamba": {"hidden_size": 16, "num_hidden_layers": 1, "state_size": 4},
    "rwkv": {"hidden_size": 16, "num_hidden_layers": 2, "rescale_every": 1},
}


def config_of(kind: str, **options: Any) -> Any:
    """Return the config of a tiny model."""
    import transformers

    tokens = {"vocab_size": N_TOKENS, "pad_token_id": 1, "bos_token_id": 0, "eos_token_id": 2}
    return transformers.AutoConfig.for_model(kind, **SIZES[kind], **tokens, **options)


class StandIn(torch.nn.Embedding):
    """A module that accepts `TEXTS`."""

    def forward(self, input_ids: torch.Tensor, attention_mask: torch.Tensor) -> torch.Tensor:
        return super().forward(input_ids).mean(1)


def spec_of(model: dict[str, Any], *, classifies: bool = False, lr: float = 0.5) -> tb.RunSpec:
    """Return a short run of the model `pretrained` with these options, on `TOKENS` or `TEXTS`."""
    if classifies:
        problem = tb.from_module(StandIn(N_TOKENS, 3), (TEXTS, LABELS), (TEXTS, LABELS))
    else:
        stand_in = torch.nn.Embedding(N_TOKENS, N_TOKENS)
        problem = tb.from_module(stand_in, TOKENS, TOKENS, loss="next_token")
    changes = {"model": {"name": "pretrained"} | model, "metrics": ["loss"], "batch_size": 2}
    return tb.RunSpec(algorithm="dsgd", nodes=2, lr=lr, rounds=2, problem={**problem, **changes})
