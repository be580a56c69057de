"""Files of machines as people, programs and spreadsheets save them. Other warnings are errors."""

import io
import itertools

import numpy as np
import pandas as pd
import pytest

import teleport_bench as tb

COMPUTE, UPLOAD = [0.02, 0.035, 0.5], [1e6, 2.5e6, 12.5e6]
FRAME = pd.DataFrame({"compute (ms)": [20, 35, 500], "upload (Mbit/s)": [8, 20, 100]})
WORDY = FRAME.set_axis(["Compute time in ms", "Upload speed in Mbps"], axis=1)
CITIES = ["Bonn", "New York", "Oslo"]


@pytest.fixture
def read(tmp_path):
    def read(key, text):
        (tmp_path / "machines.csv").write_text(text, encoding="utf-8")
        settings = {"compute": 1, "latency": 0, key: tmp_path / "machines.csv"}
        return getattr(tb.Network(**settings), key)

    return read


def saved(values, header, **options):
    text = io.StringIO()
    np.savetxt(text, values, header=header, **options)
    return text.getvalue()


@pytest.mark.parametrize(
    "text",
    [
        saved(FRAME, "compute (ms) upload (Mbit/s)"),
        saved(FRAME, "compute_ms,upload_mbps"),
        saved(FRAME, "Our lab\ncompute [ms], upload [Mbit/s]", delimiter=","),
        FRAME.to_string(),
        FRAME.to_string(index=False),
        WORDY.to_string(),
        "Our lab\n\n" + WORDY.set_axis([9, 10, 111]).to_string(),
        WORDY.set_axis(CITIES).to_string(),
        WORDY.set_axis(CITIES).rename_axis("city").to_string(),
        WORDY.assign(city=CITIES).to_string(),
        FRAME.assign(computer=CITIES, upload_bytes=7, compute_std=1).to_csv(),
        "node,compute \uff08ms\uff09,upload\n-,ms,Mbps\na,\uff120,8\nb,35,20\nc,500,100\n",
        "node;compute;upload\n;ms;Mbit/s\na;20;8\nb;35;20\nc;500;100\n",
        "node compute (ms) upload (Mbit/s)\na 20 8\nb 35 20\nc 500 100\n",
    ],
)
def test_tables_of_programs_and_spreadsheets(text, read):
    assert read("compute", text) == pytest.approx(COMPUTE)
    assert read("upload", text) == UPLOAD


@pytest.mark.parametrize(
    "text",
    [
        saved([20, 35, 500], "compute (ms)"),
        saved([20, 35, 500], "milliseconds"),
        saved(COMPUTE, "measured by us on the second day, at 1 Gbit/s"),
        FRAME.iloc[:, :1].to_string(),
        WORDY.iloc[:, :1].to_string(),
        pd.DataFrame({"compute ms": [20, 35, 500]}).to_string(),
        pd.DataFrame({"compute time": COMPUTE}).to_string(),
        pd.DataFrame({"compute": ["20 ms", "35 ms", "0.5 s"]}).to_string(),
        pd.DataFrame({"ms": ["20 ms", "35 ms", "0.5 s"]}).to_string(index=False),
        "compute_speed\n20 ms\n35 ms\n0.5 s\n",
    ],
)
def test_single_columns(text, read):
    assert read("compute", text) == pytest.approx(COMPUTE)


@pytest.mark.parametrize(
    ("key", "heading", "factor"),
    [
        ("compute", "Compute time per step (ms)", 1e-3),
        ("compute", "computeTimeMs", 1e-3),
        ("compute", "COMPUTE-MS", 1e-3),
        ("compute", "compute..ms.", 1e-3),
        ("compute", "Step time (Seconds)", 1),
        ("compute", "compute (s/it)", 1),
        ("compute", "compute (min)", 60),
        ("upload", "Avg. upload (MB/s)", 1e6),
        ("upload", "upload_mbit_s", 125e3),
        ("upload", "Uplink / Mbps", 125e3),
        ("upload", "upload_bytes_per_second", 1),
        ("download", "Download (megabits per second)", 125e3),
        ("download", "down [MiB/sec]", 2**20),
    ],
)
def test_ordinary_headings(key, heading, factor, read):
    assert read(key, f"node,{heading}\na,8\nb,16\n") == [8 * factor, 16 * factor]


def test_a_first_node_without_a_limit_is_no_heading(read):
    assert read("upload", "upload (Mbit/s)\nunlimited\n8\n") == ["unlimited", 1e6]


@pytest.mark.parametrize(
    ("key", "text", "message"),
    [
        ("upload", "Sponsor,Ping,Upload\nA,20.1,8000000\n", "speedtest-cli"),
        ("upload", "upload,download (Mbit/s)\n2000,1\n", "says .download"),
        ("upload", "node,upload\na,40\nb,100\n", "look like Mbit/s"),
        ("upload", "upload time\n1\n2\n", "other than a bandwidth"),
        ("compute", "node,compute_speed\na,1\nb,4\n", "a speed, not a time"),
        ("compute", "# relative speed of each\n1\n4\n", "says .relative speed"),
        ("compute", "# upload (Mbit/s)\n8\n20\n", "says .upload"),
        ("compute", "compute_min\n1\n4\n", "a minimum"),
        ("compute", "compute\n20 ms\n35\n", "also has .20 ms"),
        ("compute", "compute ms\n7 20\n3 35\n", "also has .ms"),
        ("compute", "Latencies in ms\nnode,compute\na,20\nb,35\n", "says .Latencies"),
        ("compute", "Set up in minutes\nnode,compute\na,20\nb,35\n", "says .Set up"),
    ],
)
def test_a_file_whose_unit_is_unclear_is_refused(key, text, message, read):
    with pytest.raises(ValueError, match=message):
        read(key, text)


@pytest.mark.parametrize(
    ("key", "text", "values"),
    [
        ("compute", "All times in ms\nnode,compute\na,20\nb,35\n", [0.02, 0.035]),
        ("compute", "# ResNet on our GPUs (ms)\n20\n35\n", [0.02, 0.035]),
        ("compute", "Machines in US and in us-east\nnode,compute\na,2\nb,3\n", [2, 3]),
        ("upload", "Speeds in Mbit/s\nnode,upload\na,8\nb,80\n", [1e6, 1e7]),
        ("upload", "upload,unit\n2000,kbit/s\n8,Mbit/s\n", [250e3, 1e6]),
    ],
)
def test_a_unit_may_stand_in_the_title_or_in_a_column(key, text, values, read):
    assert read(key, text) == pytest.approx(values)


@pytest.mark.parametrize(
    ("key", "text", "message"),
    [
        ("compute", 'compute\n1\n""\n4\n', "line 3 is empty"),
        ("compute", "compute time\n7 20\n3 35\n", "like an index"),
        ("compute", "compute time\n0 20\n1 35\n2 50\n", "like an index"),
        ("compute", pd.Series(COMPUTE).to_csv(index=False), "heading of pandas"),
    ],
)
def test_a_file_that_suggests_something_else_is_refused(key, text, message, read):
    with pytest.raises(tb.UserError, match=message):
        read(key, text)


@pytest.mark.parametrize(
    ("key", "headings"),
    [
        ("compute", "node,compute (steps/s)"),
        ("compute", "node,compute/s"),
        ("compute", "node,compute per second"),
        ("compute", "node,compute per epoch (s)"),
        ("compute", "compute (s),compute (ms)"),
        ("compute", "node,time (ms)"),
        ("upload", "node,upload (mb/s)"),
        ("upload", "node,upload (MB)"),
        ("upload", "node,up"),
    ],
)
def test_no_unit_or_column_is_guessed(key, headings, read):
    with pytest.raises(tb.UserError, match=r"is unknown|several columns|needs one column"):
        read(key, f"{headings}\n7,8\n9,16\n")


PING = np.array([[0, 1.5, 2.5], [3.5, 0, 4.5], [5.5, 6.5, 0]])


@pytest.fixture
def join(tmp_path):
    def join(machines, ping):
        (tmp_path / "m.csv").write_text(machines)
        (tmp_path / "ping.csv").write_text(ping)
        files = dict.fromkeys(("compute", "upload"), tmp_path / "m.csv")
        return tb.Network(**files, latencies=tmp_path / "ping.csv", latencies_unit="ms")

    return join


@pytest.mark.parametrize("names", [CITIES, [6045, 6012, 6110], [0, 1, 2]], ids=str)
def test_files_are_joined_by_the_names_of_their_nodes(names, join):
    ping = pd.DataFrame(PING, names, names)
    for order, text in itertools.product(
        itertools.permutations(range(3)), (ping.to_csv(), ping.to_csv(index=False).upper())
    ):
        machines = FRAME.assign(gpu=["T4", "T4", "H100"], node=names).iloc[list(order)]
        network = join(machines.reset_index(drop=True).to_csv(), text)
        assert (network.compute, network.upload) == (pytest.approx(COMPUTE), UPLOAD)
        assert network.latencies == PING.tolist()


def test_machines_select_their_nodes_from_a_larger_matrix(join):
    machines = FRAME.set_axis(CITIES).iloc[[2, 0]].to_csv()
    network = join(machines, pd.DataFrame(PING, CITIES, CITIES).to_csv())
    assert network.compute == [0.02, 0.5]
    assert np.array(network.latencies)[:2, :2].tolist() == [[0, 2.5], [5.5, 0]]


@pytest.mark.parametrize("names", [["Oslo", "NYC", "Bonn"], ["Oslo", "Oslo", "Bonn"]])
def test_names_that_do_not_match_are_refused(names, join):
    with pytest.raises(tb.UserError, match="row by row, so 'bonn' is 'oslo'"):
        join(FRAME.assign(city=names).to_csv(), pd.DataFrame(PING, CITIES, CITIES).to_csv())


@pytest.mark.parametrize(
    ("title", "message"),
    [("latency (s)", "its unit is 1 s"), ("estimated from the RTT", "may be one-way")],
)
def test_a_matrix_that_suggests_something_else_is_refused(title, message, join):
    with pytest.raises(ValueError, match=message):
        join(FRAME.to_csv(), saved(PING, title))


@pytest.mark.parametrize(
    ("title", "factor"),
    [("RTT in ms", 0.5), ("Round-trip times (ms)", 0.5), ("RTT / 2 in ms", 1), ("ping [ms]", 1)],
)
def test_a_matrix_is_read_as_its_title_says(title, factor, tmp_path):
    (tmp_path / "ping.txt").write_text(saved(PING, title))
    network = tb.Network(compute=0, latencies=str(tmp_path / "ping.txt"))
    assert network.latencies == (factor * PING).tolist()
    assert network.latencies_unit == "ms"


def test_a_comment_above_a_matrix_names_no_nodes_unless_the_machines_have_them(join):
    machines = FRAME.assign(node=list("cab")).to_csv()
    assert join(machines, saved(PING, "measured on Monday")).upload == UPLOAD
    assert join(machines, saved(PING, "a b c")).upload == [*UPLOAD[1:], UPLOAD[0]]
