"""Transformers in C++: against autograd in float64, and whole runs against torch."""

from __future__ import annotations

import pytest
import torch
from in_cpp import InCpp, assert_as_accurate_as_torch
from language_models import ATTENTIONS, LanguageModel, random_case
from sessions import threads
from torch import nn
from torch.nn import functional as F

import teleport_bench as tb
from teleport_bench import native
from teleport_bench.engine.fleet import Fleet
from teleport_bench.models.gpt import GPT
from teleport_bench.native.builder import UnsupportedError
from teleport_bench.native.module_graph import trace
from teleport_bench.problems.losses import next_token

pytestmark = pytest.mark.skipif(not native.available(), reason="no C++ compiler on this machine")

TEXT = torch.randint(3, (120, 14), generator=torch.Generator().manual_seed(0)).cumsum(1) % 11
"""Each token is one of three, given the one before."""
INPUTS, TARGETS = TEXT[:, :-1], TEXT[:, 1:]


@pytest.mark.parametrize("attention", ATTENTIONS)
@pytest.mark.parametrize(
    "seeds", [range(4), pytest.param(range(4, 40), marks=pytest.mark.slow)], ids=str
)
def test_random_transformers_have_the_gradients_of_autograd(attention, seeds):
    for seed in seeds:
        module, loss, inputs, targets = random_case(attention, seed)
        try:
            assert_as_accurate_as_torch(module, loss, inputs, targets)
        except Exception as error:
            error.add_note(f"seed {seed}: batch {len(inputs)}, {module.config}")
            raise


class Around(nn.Embedding):
    """A function of the embedded tokens, which also gets the module and the tokens."""

    def __init__(self, function):
        super().__init__(11, 13)
        self.function = function

    def forward(self, ids):
        return self.function(self, super().forward(ids), ids)


def attended(x, **options):
    return F.scaled_dot_product_attention(x, x, x, **options)


def test_a_sharp_attention_and_scores_by_the_transposed_embedding_are_those_of_torch():
    torch.manual_seed(0)
    module = Around(lambda m, x, _: (attended(x, scale=9, is_causal=True) @ m.weight.T).mT)
    assert_as_accurate_as_torch(module, F.cross_entropy, INPUTS[:3], TARGETS[:3])


def changed_through_view(_, x, __):
    x[..., :2].mul_(2)
    return x


WINDOW = torch.ones(13, 13, dtype=torch.bool).tril().triu(-4)


@pytest.mark.parametrize(
    ("obstacle", "function"),
    [
        ("not the causal one", lambda _, x, __: attended(x, attn_mask=WINDOW)),
        ("scores above", lambda _, x, __: attended(x, attn_mask=-torch.ones(13, 13).triu(1))),
        ("mixes tokens", lambda _, x, __: attended(x.mT)),
        ("mixes tokens", lambda _, x, __: x + x[:, :1]),
        ("mixes tokens", lambda _, x, __: x + x[[1, 0]]),
        ("another dimension", lambda _, x, __: (x @ x.mT).softmax(1) @ x),
        ("without a softmax", lambda _, x, __: x @ x.mT @ x),
        ("no ne", lambda _, x, ids: x * (ids != 0)[..., None]),
        ("differs between the samples", lambda _, x, __: x + torch.arange(2.0).view(2, 1, 1)),
        ("a vector for each token", changed_through_view),
        ("changed through a view", lambda *arguments: 2 * changed_through_view(*arguments)),
    ],
)
def test_what_only_resembles_a_transformer_is_refused(obstacle, function):
    with pytest.raises(UnsupportedError, match=obstacle):
        trace(Around(function), next_token, INPUTS[:2].clone(), TARGETS[:2].clone())


@pytest.mark.parametrize("dtype", [torch.uint8, torch.int16, torch.int32])
def test_tokens_are_read_as_they_are_stored(dtype):
    cpp = InCpp(LanguageModel(), next_token, INPUTS[:3], TARGETS[:3])
    expected = cpp.gradient()
    cpp.samples = cpp.network.images(TEXT.to(dtype)[:, :-1], TARGETS.to(dtype).T.contiguous().T)
    assert torch.equal(cpp.gradient(), expected)


def test_tokens_that_the_model_lacks_never_reach_cpp():
    network = InCpp(LanguageModel(), next_token, INPUTS[:3], TARGETS[:3]).network
    for wrong in (INPUTS + 1, INPUTS - 1, TEXT, INPUTS.float()):
        for pair in ((wrong, TARGETS), (INPUTS, wrong)):
            with pytest.raises(tb.UserError, match="cannot read these sequences"):
                network.images(*pair)


def test_a_batch_of_nothing_but_padding_has_no_gradient():
    cpp = InCpp(LanguageModel(), next_token, INPUTS[:3], torch.full((3, 13), -100))
    assert not cpp.gradient().any()


def spec_of(make, metrics=("loss", "accuracy", "perplexity"), **settings):
    targets = TARGETS.masked_fill(INPUTS == 5, -100)
    train, test = (INPUTS[:99], targets[:99]), (INPUTS[99:], targets[99:])
    options = {"validation": test, "loss": "next_token", "batch_size": 11, "metrics": metrics}
    problem = tb.from_module(make, train, test, **options)
    defaults = {"algorithm": "dsgd", "nodes": 4, "optimizer": "adamw", "lr": 0.01, "rounds": 6}
    return tb.RunSpec(problem=problem, eval_every=100, **defaults | settings)


@tb.metric(better="lower")
def last_score(outputs, _):
    return outputs[:, -1].softmax(1).max()


RUNS = {
    "built-in": lambda: spec_of(lambda: GPT(13, 11, 12, 2, 3)).varied(metrics=["gradient_norm2"]),
    "fused": lambda: spec_of(lambda: LanguageModel(dropout=0.1), ["loss", last_score]),
    "written out": lambda: spec_of(lambda: LanguageModel(attention="written_out", dropout=0.1)),
    "of torch": lambda: spec_of(lambda: LanguageModel(attention="encoder_layer", dropout=0.1)),
}


@pytest.mark.filterwarnings("ignore:teleport_bench. computing the models")
@pytest.mark.parametrize("name", RUNS)
def test_a_transformer_has_the_same_curves_in_cpp_and_in_torch(name):
    spec = RUNS[name]()
    in_cpp, in_torch = (tb.run(spec, "cpu", compile=mode) for mode in ("on", "off"))
    assert (in_cpp.made.gradients, in_torch.made.engine) == ("C++", "torch")
    for metric, curve in in_torch.curves.items():
        # AdamW turns the rounding errors in the zero gradient of the keys' bias into steps
        tolerance = 0.05 if "consensus" in metric else 1e-4
        assert in_cpp.curves[metric] == pytest.approx(curve, rel=tolerance, abs=1e-9), metric


def test_a_training_ends_at_the_same_loss_in_cpp_and_in_torch():
    spec = spec_of(lambda: GPT(13, 11, 24, 1, 2), rounds=300, lr=0.003)
    curves = [tb.run(spec, "cpu", compile=mode).curves["train_loss"] for mode in ("on", "off")]
    print(*curves, sep="\n")
    assert curves[0][-1] == pytest.approx(curves[1][-1], rel=1e-4)
    assert curves[0][-1] < 1.1  # log(3)


@pytest.mark.parametrize("settings", [{}, {"clip": 0.5, "weight_decay": 0.1}, {"optimizer": "sgd"}])
def test_a_run_has_the_same_bits_alone_in_a_fleet_replayed_and_on_any_threads(settings):
    spec = spec_of(lambda: LanguageModel(dropout=0.1), rounds=12, **settings)

    def final(specs, **options):
        fleet = Fleet(specs, compiled=True, **options)
        outcome = fleet.advance()[-1]
        assert bool(fleet.round_engine.tapes) == options.get("replay", True)
        return fleet.final[-spec.nodes :].tolist(), list(outcome.curves["test_loss"])

    with threads(1):
        expected = final([spec], replay=False)
        assert final([spec]) == expected
    with threads(2):
        assert final([*(spec.varied(seed=seed) for seed in range(1, 8)), spec]) == expected
