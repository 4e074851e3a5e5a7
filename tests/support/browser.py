"""Headless Chromium from PATH, with helpers that wait for the page."""

import os
import shutil

import pytest
from selenium import webdriver
from selenium.webdriver.support.wait import WebDriverWait

FLAGS = [
    "--headless", "--disable-gpu", "--disable-quic", "--no-first-run", "--disable-sync",
    "--disable-background-networking", "--disable-component-update", "--disable-dev-shm-usage",
    "--no-proxy-server", "--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.0.0.1",
    "--window-size=1280,1000",
]  # fmt: skip
TEXT = """return [...document.querySelectorAll(arguments[0])].filter(e => e.checkVisibility())
    .map(e => e.innerText ?? e.textContent).join("\\n")"""


class Browser(webdriver.Chrome):
    def __init__(self):
        chromium, driver = shutil.which("chromium"), shutil.which("chromedriver")
        if not (chromium and driver):
            pytest.skip("chromium and chromedriver are not on PATH")
        options = webdriver.ChromeOptions()
        options.binary_location = chromium
        for flag in FLAGS + ["--no-sandbox"] * (os.geteuid() == 0):
            options.add_argument(flag)
        super().__init__(options, webdriver.ChromeService(driver))

    def wait(self, condition, what):
        try:
            return WebDriverWait(self, 30, 0.1).until(lambda _: condition())
        except Exception as error:
            raise AssertionError(f"no {what} in:\n{self.text('body')}") from error

    def text(self, selector="main"):
        return self.execute_script(TEXT, selector)

    def shows(self, text, selector="main"):
        self.wait(lambda: text in self.text(selector), repr(text))

    def control(self, label):
        """The first button or link with this label."""
        path = f"//*[self::button or self::a][not(ancestor::dialog[not(@open)])][.='{label}']"
        return self.wait(lambda: self.find_element("xpath", path), label)

    def confirm(self, label):
        self.control(label).click()
        self.find_element("id", "confirm").click()

    def type(self, keys):
        webdriver.ActionChains(self).send_keys(keys).perform()

    def resize(self, width, height):
        metrics = {"width": width, "height": height, "deviceScaleFactor": 1, "mobile": False}
        self.execute_cdp_cmd("Emulation.setDeviceMetricsOverride", metrics)
