"""The classes of the warnings. teleport_bench uses them too, so that one filter covers both."""


class TeleportWarning(Warning):
    """The base class of all warnings of teleport_bench and teleport_kernels.

    Each of them is also a `RuntimeWarning` or a `UserWarning`.

    Example:
        >>> import warnings
        >>> from teleport_kernels import TeleportWarning
        >>> with warnings.catch_warnings():
        ...     warnings.simplefilter("ignore", TeleportWarning)
        ...     warnings.warn("not shown", TeleportWarning)
    """


class TeleportRuntimeWarning(TeleportWarning, RuntimeWarning):
    """A computation is slower than it could be, or may not be what the user expects."""


class TeleportUserWarning(TeleportWarning, UserWarning):
    """The user's script or file probably has a mistake."""
