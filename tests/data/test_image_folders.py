"""A folder with a subfolder of images for each class."""

import numpy as np
import pytest
from PIL import Image

import teleport_bench as tb
from teleport_bench.data import hub, load


def save(root, images):
    for index, image in enumerate(images):
        folder = root / "photos" / "ab"[index % 2]
        folder.mkdir(parents=True, exist_ok=True)
        image.save(folder / f"{index:03d}.png")


def photos(**options):
    return load(tb.DATA.resolve({"name": "hub", "source": "photos", **options}))


@pytest.mark.parametrize(("most", "sizes"), [(5000, (48, 6, 6)), (4, (52, 4, 4))])
def test_a_tenth_is_held_out_up_to_a_limit(root, monkeypatch, most, sizes):
    monkeypatch.setattr(hub, "MAX_HELD_OUT", most)
    save(root, [Image.new("L", (2, 2), shade) for shade in range(60)])
    data = photos()
    assert (len(data.train), len(data.validation), len(data.test)) == sizes


def test_size_crops_the_centre_of_images_of_any_size_and_mode(root):
    red = Image.new("RGB", (300, 20), "blue")
    red.paste("red", (100, 0, 200, 20))
    white = [Image.new("RGBA", (9, 7), (0, 0, 0, 0)), Image.new("1", (3, 5), 1)]
    save(root, [red, white[0], red.convert("P"), white[1]] * 5)
    with pytest.raises(tb.UserError, match="set the option 'size'"):
        photos()
    train = photos(size=4).train
    colours = np.array([[255, 0, 0], [255, 255, 255]])[train.labels]
    assert np.array_equal(train.images, np.broadcast_to(colours[..., None, None], (16, 3, 4, 4)))


def test_scaled_grey_images_keep_one_channel(root):
    save(root, [Image.new("L", (8 + index, 8), index) for index in range(20)])
    assert photos(size=4).input_shape == (1, 4, 4)


def test_images_of_16_bits_are_not_clipped(root):
    save(root, [Image.new("I;16", (8, 8), 1000 * index) for index in range(20)])
    with pytest.raises(tb.UserError, match=r"mode 'I;16'.*convert it"):
        photos(size=4)


def test_list_finds_image_folders(bench):
    assert "hub" in bench("list", "image", "folder").out
