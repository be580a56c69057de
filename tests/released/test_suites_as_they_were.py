"""Each stored folder with the suite file that made it, without any upgrade step."""

import shutil
from pathlib import Path

import pinned
import pytest
from pinned.common import STORED, call

pytestmark = [pytest.mark.usefixtures("undrawn"), pytest.mark.filterwarnings("ignore")]

SUITES = STORED / "suites_then"
FOLDERS = {
    path.parent.relative_to(STORED).as_posix(): path.parent
    for path in sorted(STORED.rglob("suite.json"))
    if (SUITES / f"{path.parent.name}.toml").is_file()
}


@pytest.mark.parametrize("stored", FOLDERS.values(), ids=FOLDERS)
def test_the_unchanged_file_gives_the_report_of_its_folder(stored, tmp_path, monkeypatch):
    pinned.enter_new_folder(tmp_path, monkeypatch)
    pinned.load_plugins()
    suite = Path(shutil.copy(SUITES / f"{stored.name}.toml", tmp_path)).name
    folder = shutil.copytree(stored, Path("results", stored.name))
    tables = []
    for source in (suite, folder):
        code, text = call("report", source)
        assert code == 0, text
        assert "has changed since" not in text
        tables.append({path: path.read_bytes() for path in folder.glob("tables/*.csv")})
    assert tables[0] == tables[1]

    # Earlier defaults are no part of what the user has written.
    _, text = call("run", folder, "--device", "cpu", "--dry-run")
    assert "[network]" not in text or "network" in Path(suite).read_text("utf-8")
