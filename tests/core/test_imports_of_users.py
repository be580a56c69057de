"""Which of the user's modules count as the code of a run."""

import hashlib
import importlib
import sys
import sysconfig
from pathlib import Path

import pytest

import teleport_bench as tb
from teleport_bench.core.digests import is_own
from teleport_bench.record.own_components import own_modules

METHOD = """
import teleport_bench as tb
{top}

@tb.ALGORITHMS.register("{name}")
class Mine(tb.Algorithm):
    def step(self, state, r):
        {inside}
        return state
"""

OTHERS = {
    "utils_a.py": "import utils_b\nX = 1\n",
    "utils_b.py": "import utils_a, json, numpy\n",
    "plots.py": "import utils_a\n",
    "lab/__init__.py": "",
    "lab/core.py": "from . import numbers\nfrom .deep.inner import Y\n",
    "lab/numbers.py": "",
    "lab/deep/inner.py": "Y = 2\n",  # in a package without __init__.py
    "lab/plots.py": "",
}
LAB = ["lab", "lab.core", "lab.deep.inner", "lab.numbers"]
UTILS = ["utils_a", "utils_b"]


@pytest.fixture(autouse=True)
def project(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setattr(sys, "dont_write_bytecode", True)
    for name, text in OTHERS.items():
        Path(name).parent.mkdir(parents=True, exist_ok=True)
        Path(name).write_text(text)
    yield
    sys.modules.pop("lab.deep", None)  # it has no file by which others would find it


def load(top="", inside="pass"):
    Path("mine.py").write_text(METHOD.format(name="mine", top=top, inside=inside))
    tb.load_plugin("mine.py")


def modules_of(algorithm="mine"):
    return own_modules({"algorithm": {"name": algorithm}, "problem": {"name": "quadratic"}})


@pytest.mark.parametrize(
    ("top", "inside", "expected"),
    [
        ("import torch, os.path", "pass", []),
        ("from utils_a import X", "pass", UTILS),
        ("", "from utils_a import X", UTILS),
        ("import lab.core", "pass", LAB),
        ("", "from lab import core", LAB),
        ("import importlib", "importlib.import_module('lab.core')", LAB),
        ("import importlib; u = importlib.import_module('utils_' + 'a')", "pass", UTILS),
        ("if __name__ == '__main__':\n    import plots", "pass", []),
        ("try:\n    import not_there\nexcept ImportError:\n    pass", "pass", []),
    ],
)
def test_the_imports_count_whatever_else_the_process_has_imported(top, inside, expected):
    load(top, inside)
    imported = set(sys.modules)
    modules = modules_of()
    assert set(sys.modules) == imported
    assert sorted(modules) == sorted([*expected, "plugin mine.py"])
    for name in ("plots", "lab.plots", "lab.core"):
        importlib.import_module(name)
    assert modules_of() == modules
    assert modules_of("dsgd") == {}


def test_methods_that_one_plugin_collects_do_not_count_for_each_other():
    Path("method_a.py").write_text(METHOD.format(name="a", top="import utils_a", inside="pass"))
    Path("method_b.py").write_text(METHOD.format(name="b", top="import lab.core", inside="pass"))
    Path("both.py").write_text("import method_a, method_b\n")
    tb.load_plugin("both.py")
    assert sorted(modules_of("a")) == ["method_a", "plugin both.py", *UTILS]


def test_the_version_is_that_of_the_code_which_the_process_executes():
    load("import utils_a")
    Path("utils_a.py").write_text("X = 2\n")
    loaded = modules_of()["utils_a"]
    assert loaded == hashlib.sha256(OTHERS["utils_a.py"].encode()).hexdigest()
    importlib.reload(sys.modules["utils_a"])  # names that others took from it keep their values
    assert modules_of()["utils_a"] not in (loaded, hashlib.sha256(b"X = 2\n").hexdigest())


def test_the_data_of_sysconfig_belong_to_python():
    sysconfig.get_config_vars()
    assert not any(is_own(m) for name, m in sys.modules.items() if "_sysconfigdata" in name)


@pytest.mark.parametrize(
    ("name", "file", "counts"),
    [
        ("cuda_utils", "cuda_utils.cpython-311-x86_64-linux-gnu.so", False),
        ("__triton_launcher", "__triton_launcher.so", False),
        ("torch._inductor.runtime.compile_tasks.c", f"c{'a2z' * 17}.py", False),
        ("kernel", f"c{'a2z' * 17}.main.so", False),
        ("cuda_utils", "cuda_utils.py", True),
    ],
)
def test_modules_that_compilers_build_are_not_code_of_the_user(name, file, counts, tmp_path):
    module = type(sys)(name)
    module.__file__ = str(tmp_path / file)
    assert is_own(module) == counts
