"""Your model. After an edit, the same command trains all methods again."""

from torch import nn

import teleport_bench as tb


@tb.MODELS.register("my_model")
def my_model(input_shape: tuple[int, ...], n_outputs: int) -> nn.Module:
    """A CNN that is small enough for a first answer in a minute. Any torch module will do."""
    channels, height, width = input_shape
    patch = max(1, min(height, width) // 4)  # about 4 x 4 patches, whatever the image's size
    return nn.Sequential(
        nn.Conv2d(channels, 16, kernel_size=patch, stride=patch),
        nn.GroupNorm(2, 16),
        nn.ReLU(),
        nn.Flatten(),
        nn.Linear(16 * (height // patch) * (width // patch), n_outputs),
    )
