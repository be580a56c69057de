# The linters that CI runs: `pip install pre-commit && pre-commit install` runs them before each commit.
repos:
  - repo: local
    hooks:
      - id: lint
        name: style and types
        entry: python make.py lint
        language: python
        types_or: [python, pyi, toml]
        pass_filenames: false
