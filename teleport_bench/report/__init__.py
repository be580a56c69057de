"""Builds a suite's report from its records: tables, figures and an HTML page.

- results.py: the runs of a suite with their values; read this first
- build.py, folders.py: from results to files
- ownership.py, stored_reports.py, file_names.py: which files a report may replace
- items/: tables, figures, maps and claims
- statistics.py, ranks.py, verdict.py: who is ahead
- chart.py: the description of a figure, which chart_drawing.py and the page's charts.js draw
- page.py, page_data.py: the pages, with their templates and scripts beside them
- overview.py: the page over all suites
- table.py, latex_tables.py, drawing.py, style.py: rendering
- loaded_results.py: `tb.load_results`
- benchmarks/: the reports of `kernels` and `rounds`
"""
