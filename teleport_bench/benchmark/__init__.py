"""The benchmark: fixed tasks, the scores of the built-in methods, and the rank of a new one.

- tasks.py, own_tasks.py: what is ranked on; read these first
- contestants.py, contests.py: a method, and its runs on a task
- rules.py, plugin_checks.py: what `rank` refuses, and what `check` tests
- entries.py, stored_baselines.py: the scores of a method, and those that we ship
- ranks.py: from scores to ranks
- ranking.py, leaderboard.py, summary.py: the page, the leaderboard, and the terminal
- tables.py, findings.py, picture.py, curves.py: their parts
"""
