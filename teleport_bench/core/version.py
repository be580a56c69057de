"""The version of this package."""

from importlib import metadata


def package_version() -> str:
    """Return the installed version, or "unknown" in a checkout that is not installed."""
    try:
        return metadata.version("teleport-bench")
    except metadata.PackageNotFoundError:
        return "unknown"
