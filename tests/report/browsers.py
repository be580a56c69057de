"""Drives a real browser, as a reader would: with the mouse, a finger and the keyboard."""

import os
import shutil
import time

import pytest

CHROMIUM = ("chromium", "chromium-browser", "google-chrome", "google-chrome-stable", "chrome")
CHROMIUM_FLAGS = (
    *("--headless", "--disable-gpu", "--disable-quic", "--no-first-run", "--disable-sync"),
    *("--disable-background-networking", "--disable-component-update"),
)


def _programs(browsers, driver):
    """Return the paths of a browser and of its driver; with both, Selenium downloads nothing."""
    browser = next(filter(None, map(shutil.which, browsers)), None)
    if not (browser and shutil.which(driver)):
        pytest.skip(f"this machine lacks {browsers[0]} or {driver}")
    return browser, shutil.which(driver)


def start(name, downloads, *, dark=False):
    """Start "chromium" or "firefox", which saves files into a folder."""
    webdriver = pytest.importorskip("selenium.webdriver")
    if name == "firefox":
        options = webdriver.FirefoxOptions()
        options.binary_location, driver = _programs(("firefox-esr", "firefox"), "geckodriver")
        options.add_argument("-headless")
        options.set_preference("browser.download.folderList", 2)
        options.set_preference("browser.download.dir", str(downloads))
        options.set_preference("layout.css.prefers-color-scheme.content-override", int(not dark))
        return webdriver.Firefox(options, webdriver.FirefoxService(driver))
    options = webdriver.ChromeOptions()
    options.binary_location, driver = _programs(CHROMIUM, "chromedriver")
    is_root = hasattr(os, "geteuid") and os.geteuid() == 0
    for flag in (*CHROMIUM_FLAGS, *["--no-sandbox"] * is_root, *["--force-dark-mode"] * dark):
        options.add_argument(flag)
    options.add_experimental_option("prefs", {"download.default_directory": str(downloads)})
    return webdriver.Chrome(options, webdriver.ChromeService(driver))


PLACE_OF_POINT = """
const [selector, name, index] = arguments, plot = document.querySelector(selector + " .plot");
const trace = plot.data.find((each) => each.name === name);
const [x, y] = ["x", "y"].map((s) => plot._fullLayout[trace[s + "axis"].replace(s, s + "axis")]);
const [left, top] = [x._offset + x.d2p(trace.x.at(index)), y._offset + y.d2p(trace.y.at(index))];
scrollBy(0, plot.getBoundingClientRect().top + top - innerHeight / 2);
const box = plot.getBoundingClientRect();
return [Math.round(box.left + left), Math.round(box.top + top)];
"""


class Reader:
    """A browser that shows one of our pages."""

    def __init__(self, driver, downloads):
        self.driver, self.downloads = driver, downloads
        driver.set_script_timeout(120)

    def open(self, path, anchor="", *, phone=False):
        """Open a page on a desktop or at 390 px, and wait for its charts."""
        self.driver.get("about:blank")
        self.driver.set_window_size(1280, 900)
        if self.driver.name == "firefox":
            if phone:
                self.driver.set_window_size(390, 900)  # its window stays at least 450 px wide
        elif phone:
            screen = {"width": 390, "height": 844, "deviceScaleFactor": 1, "mobile": True}
            self.driver.execute_cdp_cmd("Emulation.setDeviceMetricsOverride", screen)
        else:
            self.driver.execute_cdp_cmd("Emulation.clearDeviceMetricsOverride", {})
        if self.driver.name != "firefox":
            self.driver.execute_cdp_cmd("Emulation.setTouchEmulationEnabled", {"enabled": phone})
        self.driver.get(path.as_uri() + anchor)
        self.ask("return window.ready?.then(() => true)")
        return self

    def ask(self, script, *arguments):
        """Run the body of a function in the page, and return its value."""
        return self.driver.execute_script(script, *arguments)

    def wait(self, condition):
        """Return the first true value of a function."""
        deadline = time.monotonic() + 60
        while not (value := condition()):
            assert time.monotonic() < deadline
            time.sleep(0.05)
        return value

    def find(self, selector):
        found = self.driver.find_element("css selector", selector)
        self.ask("arguments[0].scrollIntoView({block: 'center', inline: 'end'})", found)
        return found

    def texts(self, selector):
        script = "return [...document.querySelectorAll(arguments[0])].map((e) => e.textContent)"
        return [text.strip() for text in self.ask(script, selector)]

    def choose(self, selector, value):
        from selenium.webdriver.support.select import Select

        Select(self.find(selector)).select_by_value(value)

    def point_at(self, figure, method, index, kind="mouse"):
        """Move the mouse to a point of a line, or tap it, and return the lines of its tooltip."""
        from selenium.webdriver.common.actions.action_builder import ActionBuilder
        from selenium.webdriver.common.actions.pointer_input import PointerInput

        actions = ActionBuilder(self.driver, PointerInput(kind, kind), duration=0)
        actions.pointer_action.move_to_location(*self.ask(PLACE_OF_POINT, figure, method, index))
        if kind == "touch":
            actions.pointer_action.pointer_down().pointer_up()
        actions.perform()
        selector = f"{figure} .hoverlayer :is(.hovertext .line, .legend text)"
        return self.wait(lambda: self.texts(selector))

    def download(self, selector):
        """Click on something, and return the content of the file that is saved."""
        for path in self.downloads.iterdir():
            path.unlink()
        self.find(selector).click()

        def finished():
            paths = [*self.downloads.iterdir()]
            is_whole = len(paths) == 1 and paths[0].suffix not in (".crdownload", ".part")
            return is_whole and not paths[0].name.startswith(".") and paths[0].read_bytes()

        return self.wait(finished)
