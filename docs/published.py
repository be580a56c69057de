"""Writes results/published/README.md, which compares our results with those of other papers.

Each file of `published_papers/` describes one paper, and computes our numbers from the committed
records. With `--check`, an outdated page is named but not written.
"""

from __future__ import annotations

import importlib
import pkgutil
import re
import sys

import published_papers  # in this folder
from methods import update_page
from published_papers.paper import RESULTS, Paper, markdown_table

PAGE = RESULTS / "README.md"

INTRODUCTION = """\
# Published results

Experiments of other papers are suites in `suites/published`. This page puts our numbers next to the
authors'. To compute ours again, which mostly takes minutes on a CPU, download
[a9a](https://www.csie.ntu.edu.tw/~cjlin/libsvmtools/datasets/binary/a9a) (2 MB) into a folder DIR:

```sh
teleport-bench run published --data DIR --rerun    # the five suites without deep networks
teleport-bench run published/unequal_machines_2026 --rerun    # downloads CIFAR-10
teleport-bench run published/momentum_tracking_2023 --rerun   # likewise; 2.6 hours on one core
python docs/published.py                           # this page, from their records
```

Without a9a, `run` skips ProxSkip and executes the others.

*Reproduced* means that a result of the paper is compared below. *Runs* means that none is. The
other suites that train deep networks or read gigabytes have only been run at
[small scale](#the-large-suites), and their results are **not reproduced**. `assumed` in each suite
says where it differs from the original.
"""

LARGE_SUITES = """\
## The large suites

`run published` skips the suites that train deep networks or read gigabytes. Run one by its name,
and look at its time and memory first. `--scale small` only shows that it works, and also applies to
`run published`.

```sh
teleport-bench run published/qg_2021 --dry-run
teleport-bench run published/qg_2021 --scale small
```

A dry run reads the same data as the run itself.

- The suites on images download [CIFAR-10](https://huggingface.co/datasets/uoft-cs/cifar10), at both
  scales.
- `choco_2019` needs `epsilon_normalized.bz2` in its `--data` folder: download it from
  [LIBSVM](https://www.csie.ntu.edu.tw/~cjlin/libsvmtools/datasets/binary/). Reading it takes about
  20 GB of memory, extrapolated from 12,000 samples. The small scale needs no download.
- `dadam_2025` needs the extra `pretrained`. It downloads
  [OpenWebText](https://huggingface.co/datasets/Skylion007/openwebtext), and reads all of it into
  memory. The small scale only needs the extra `text`.

The estimates of `dadam_2025` hardly depend on the text. This gives them without OpenWebText, with
the extras `pretrained` and `text`:

```sh
teleport-bench run published/dadam_2025 --dry-run \\
  --set 'problem.data={name="kjv", books=4, length=1025, tokenizer="openai-community/gpt2"}'
```
"""


def all_papers() -> list[Paper]:
    """Return the papers of `published_papers`, those with a comparison first."""
    names = [module.name for module in pkgutil.iter_modules(published_papers.__path__)]
    modules = [importlib.import_module(f"published_papers.{name}") for name in names]
    papers = [module.PAPER for module in modules if hasattr(module, "PAPER")]
    return sorted(papers, key=lambda paper: (paper.section is None, paper.name.lower()))


def link_suite(name: str) -> str:
    """Return links to the file of a suite, and to its results if it has some."""
    link = f"[`{name}`](../../suites/published/{name}.toml)"
    return f"{link} ([results]({name}))" if (RESULTS / name / "suite.json").is_file() else link


def overview_row(paper: Paper) -> list[str]:
    """Return the cells of a paper in the table of all papers."""
    anchor = re.sub(r"[^\w -]", "", paper.name.lower()).replace(" ", "-")
    return [
        f"{paper.name} ([{paper.authors}]({paper.url}))",
        ", ".join(map(link_suite, paper.suites)),
        f"[{paper.state}](#{anchor})" if paper.section else paper.state,
        paper.missing,
    ]


def published_page() -> str:
    """Return the whole page."""
    papers = all_papers()
    header = ["paper", "suites", "state", "not reproduced, or missing"]
    parts = [INTRODUCTION, markdown_table(header, [overview_row(paper) for paper in papers])]
    for paper in papers:
        if paper.section:
            parts += [f"## {paper.name}", paper.section()]
    parts.append(LARGE_SUITES)
    return "\n\n".join(part.strip() for part in parts) + "\n"


if __name__ == "__main__":
    sys.exit(update_page(PAGE, published_page(), program="published"))
