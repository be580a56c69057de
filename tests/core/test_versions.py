"""A run's version is what it used: the user's code in memory, and what that was seen to read."""

import hashlib
import importlib
import json
import linecache
import shutil
import sys
import sysconfig
from pathlib import Path

import pytest

import teleport_bench as tb
from teleport_bench.core import plugins, registry, versions
from teleport_bench.core.digests import is_own
from teleport_bench.core.reachable import Reachable
from teleport_bench.record.own_components import own_modules
from teleport_bench.record.validity import Kind, Question, reasons_against

METHOD = """
import teleport_bench as tb
{top}

@tb.ALGORITHMS.register("{name}")
class Mine(tb.Algorithm):
    def step(self, state, r):
        x, factor = state["x"], 1.0
        {inside}
        return state | {{"x": r.sgd_mix(x, factor * r.gradient(x), None)}}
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
    (tmp_path / "project").mkdir()
    monkeypatch.chdir(tmp_path / "project")
    monkeypatch.syspath_prepend(tmp_path / "project")
    monkeypatch.setattr(sys, "dont_write_bytecode", True)
    for name, text in OTHERS.items():
        Path(name).parent.mkdir(parents=True, exist_ok=True)
        Path(name).write_text(text)
    yield
    sys.modules.pop("lab.deep", None)  # it has no file by which others would find it


def load(top="", inside="pass"):
    Path("mine.py").write_text(METHOD.format(name="mine", top=top, inside=inside))
    tb.load_plugin("mine.py")


@registry.holding_versions()
def run(**settings):
    usual = {"algorithm": "mine", "nodes": 4, "problem": "quadratic", "lr": 0.1, "rounds": 3}
    record = tb.run(tb.RunSpec(**usual | settings), "cpu", compile="off")
    assert record.status == "finished", record.error
    return record


def restart():
    """Forget the user's code, as a new process would."""
    for kind in registry.KINDS:
        kind.restore({})
    registry.clear_component_caches()
    plugins.LOADED.clear()
    for name, module in [*sys.modules.items()]:
        if str(vars(module).get("__file__")).startswith(str(Path.cwd().parent)):
            del sys.modules[name]
    importlib.invalidate_caches()


def changes(record):
    with registry.holding_versions():
        return [reason.text for reason in reasons_against(record, Question(record.id))]


def after_restart(record, how=tb.load_plugin):
    restart()
    how("mine.py")
    return changes(record)


def as_module(file):
    importlib.import_module(Path(file).stem)


def as_script(file):
    script = {"__name__": "__main__", "__file__": str(Path(file).absolute())}
    linecache.checkcache()
    exec(compile(Path(file).read_text(), script["__file__"], "exec"), script)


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
        ("import importlib", "importlib.import_module('.core', 'lab')", LAB),
        ("import importlib; u = importlib.import_module('utils_' + 'a')", "pass", UTILS),
        ("if __name__ == '__main__':\n    import plots", "pass", []),
        ("from lab.core import Y", "pass", LAB),
        ("try:\n    import not_there\nexcept ImportError:\n    pass", "pass", []),
    ],
)
@pytest.mark.parametrize("earlier", [(), ("lab.plots", "lab.core", "utils_a")])
def test_the_imports_count_whatever_else_the_process_has_imported(top, inside, expected, earlier):
    for name in earlier:
        importlib.import_module(name)
    load(top, inside)
    assert sorted(run().made.code["modules"]) == sorted([*expected, "plugin mine.py"])
    assert modules_of("dsgd") == {}


def test_methods_that_one_plugin_collects_do_not_count_for_each_other():
    Path("method_a.py").write_text(METHOD.format(name="a", top="import utils_a", inside="pass"))
    Path("method_b.py").write_text(METHOD.format(name="b", top="import lab.core", inside="pass"))
    Path("both.py").write_text("import method_a, method_b\n")
    tb.load_plugin("both.py")
    assert sorted(modules_of("a")) == ["method_a", "plugin both.py", *UTILS]


READS = {
    "a file at the import": ("F = float(open('f.txt').read())", "factor = F", "file f.txt"),
    "a file in a step": ("", "factor = float(Path('f.txt').read_text())", "file f.txt"),
    "a file through a library": ("import numpy", "factor = float(numpy.loadtxt('f.txt'))", "f.txt"),
    "a file beside the code": (
        "FILE = Path(__file__).with_name('f.txt')",
        "factor = float(FILE.read_text())",
        "file f.txt",
    ),
    "a variable at the import": ("F = float(os.environ['MY_F'])", "factor = F", "variable F"),
    "a variable in a step": ("", "factor = float(os.getenv('MY_F'))", "variable MY_F"),
    "a constant": ("from f import F", "factor = F", "variable F"),
    "a module by its name": ("N = 'f'", "factor = importlib.import_module(N).F", "module f"),
    "a name of Python's": ("import tabnanny", "factor = tabnanny.F", "module tabnanny"),
}


@pytest.mark.filterwarnings("ignore::ResourceWarning")
@pytest.mark.parametrize("how", [tb.load_plugin, as_module, as_script])
@pytest.mark.parametrize(("top", "inside", "named"), READS.values(), ids=READS)
def test_an_edit_of_what_a_run_has_used_is_named(monkeypatch, how, top, inside, named):
    def set_factor(value, end="\n"):
        Path("f.txt").write_bytes(f"{value}{end}".encode())
        for name in ("f", "tabnanny"):
            Path(f"{name}.py").write_bytes(f"F = {value}{end}".encode())
        monkeypatch.setenv("MY_F", str(value))

    monkeypatch.delitem(sys.modules, "tabnanny", raising=False)
    top = f"import importlib, os\nfrom pathlib import Path\n{top}"
    text = METHOD.format(name="mine", top=top, inside=inside)
    Path("mine.py").write_text(text)
    set_factor(0.5)
    tb.SCHEDULES.register("any")(lambda _: None)  # a component begins the observation
    how("mine.py")
    record = run()
    assert str(Path.cwd().parent) not in json.dumps(record.made.code)
    set_factor(0.25)
    named = "variable F" if how is as_script and top.endswith("read())") else named
    assert any(named in text for text in after_restart(record, how))

    # Neither line endings nor another place of the project are an edit.
    set_factor(0.5, "\r\n")
    Path("mine.py").write_bytes(text.replace("\n", "\r\n").encode())
    monkeypatch.chdir(shutil.move(Path.cwd(), Path.cwd().with_name("moved")))
    monkeypatch.syspath_prepend(Path.cwd())
    assert after_restart(record, how) == []


def test_a_written_file_is_no_input_and_a_missing_one_is_unknown():
    Path("f.txt").write_text("0.5")
    inside = "Path('log.txt').write_text('a'); factor = float(Path('f.txt').read_text())"
    load("from pathlib import Path", inside)
    record = run()
    Path("log.txt").write_text("b")
    Path("f.txt").unlink()
    assert after_restart(record) == []


CACHING = """
import teleport_bench as tb
CACHE = {}

@tb.SCHEDULES.register("cached")
def cached(rounds):
    return CACHE.setdefault(rounds, lambda t: 1.0)
"""


def test_a_cache_that_runs_fill_is_no_edit_but_an_assignment_is():
    Path("mine.py").write_text(CACHING)
    tb.load_plugin("mine.py")
    first, second = (run(algorithm="dsgd", schedule="cached") for _ in range(2))
    assert first.made.code == second.made.code
    sys.modules["plugin mine.py"].CACHE[3] = lambda _: 0.5
    assert changes(first) == ["the variable CACHE has changed"]
    assert after_restart(first) == []


def test_a_time_stamp_is_named():
    load("import time\nSTARTED = time.time_ns()", "factor = float(STARTED > 0)")
    assert after_restart(run()) == ["the variable STARTED has changed"]


@pytest.mark.parametrize("text", ["def f():\n    return {}\n", "F = {}\ndef f():\n    return F\n"])
@pytest.mark.parametrize("call", ["scaling.f()", "importlib.import_module('scal' + 'ing').f()"])
def test_code_from_before_an_edit_is_not_stored_under_the_hash_of_its_file(text, call):
    Path("scaling.py").write_text(text.format(1.0))
    importlib.import_module("scaling")
    Path("scaling.py").write_text(text.format(0.25))
    load("import importlib" if "importlib" in call else "import scaling", f"factor = {call}")
    record = run()
    of_file = hashlib.sha256(Path("scaling.py").read_bytes()).hexdigest()
    assert record.made.code["modules"]["scaling"] != of_file
    assert "the module scaling has been edited" in after_restart(record)


@pytest.mark.parametrize("top", ["import scaling", "from scaling import f"])
@pytest.mark.parametrize("is_patched", [False, True])
def test_a_reload_counts_as_far_as_it_changes_memory(top, is_patched):
    Path("scaling.py").write_text("def f():\n    return 1.0\n")
    load(top, "factor = scaling.f()" if top == "import scaling" else "factor = f()")
    before = run()
    Path("scaling.py").write_text("def f():\n    return 0.25\n")
    assert changes(before) == []
    if is_patched:  # as IPython's %autoreload does
        code = compile(Path("scaling.py").read_text(), "scaling.py", "exec").co_consts[0]
        sys.modules["scaling"].f.__code__ = code
    else:
        importlib.reload(sys.modules["scaling"])
    assert changes(before)
    after = run()
    assert bool(after_restart(after)) == (after.curves == before.curves)


@pytest.mark.parametrize("how", [tb.load_plugin, as_script])
def test_the_version_has_no_bytecode_and_no_comment_of_a_script(how):
    top = "import dataclasses\n@dataclasses.dataclass\nclass C:\n    f: float = 0.5"
    Path("mine.py").write_text(METHOD.format(name="mine", top=top, inside="factor = C().f"))
    how("mine.py")
    record = run()
    assert "~" not in json.dumps(record.made.code)
    Path("mine.py").write_text(Path("mine.py").read_text().replace("C().f", "C().f  # half"))
    assert after_restart(record, how) == ([] if how is as_script else ["mine.py has been edited"])


def test_an_object_of_a_library_that_was_upgraded_needs_a_decision():
    load("import torch\nACT = torch.nn.Tanh()", "factor = float(ACT is not None)")
    record = run()
    record.made.code["parts"]["algorithm 'mine'"]["variable ACT"] = "~another pickle"
    for version, kind in ((None, Kind.EDIT), ("1.0", Kind.UPGRADE)):
        record.made.environment["packages"]["torch"] = version
        assert [reason.kind for reason in reasons_against(record, Question(record.id))] == [kind]


def test_a_record_of_an_earlier_release_keeps_its_line_endings():
    load("import utils_a")
    record = run()
    Path("mine.py").write_bytes(Path("mine.py").read_bytes().replace(b"\n", b"\r\n"))
    raw = hashlib.sha256(Path("mine.py").read_bytes()).hexdigest()
    del record.made.code["parts"]
    record.made.code["plugins"]["mine.py"] = record.made.code["modules"]["plugin mine.py"] = raw
    assert after_restart(record) == []


def test_a_distribution_owns_only_the_files_that_it_lists():
    Path("lib-1.0.dist-info").mkdir()
    Path("lib-1.0.dist-info/RECORD").write_text("utils_b.py,sha256=x,1\n")
    load("import utils_a")
    assert sorted(modules_of()) == ["plugin mine.py", "utils_a"]


def test_a_plugin_imports_the_modules_beside_it_and_not_those_of_another():
    for name in ("a", "b"):
        Path(name).mkdir()
        Path(name, "tools.py").write_text("F = 0.5")
        Path(name, f"{name}_late.py").write_text("F = 0.5")
        text = METHOD.format(name=name, top="import tools", inside=f"import {name}_late")
        Path(name, f"{name}.py").write_text(text)
    tb.load_plugin("a/a.py")
    assert {"tools", "a_late"} < run(algorithm="a").made.code["modules"].keys()
    with pytest.raises(tb.UserError, match="the module tools is already imported from"):
        tb.load_plugin("b/b.py")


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


def test_a_run_only_examines_the_components_that_are_still_registered(monkeypatch):
    def define(name):  # among globals of its own, which keep it alive, as those of a plugin do
        namespace = {"__name__": "__main__"}
        exec("def falling(rounds): return lambda t: 1 - t / rounds", namespace)
        tb.SCHEDULES.register(name)(namespace["falling"])

    def count_examined():
        examined = []
        with monkeypatch.context() as patch:
            patch.setattr(versions, "Reachable", lambda c: examined.append(c) or Reachable(c))
            tb.run(tb.RunSpec(algorithm="dsgd", nodes=2, problem="quadratic", lr=0.1, rounds=1))
        return len(examined)

    define("mine")
    at_first = count_examined()
    snapshot = tb.SCHEDULES.entries()
    for name in ("mine", "mine", "other"):
        define(name)
        count_examined()
    tb.SCHEDULES.restore(snapshot)
    assert count_examined() == at_first
