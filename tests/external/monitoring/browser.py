"""Headless Chromium, driven through chromedriver's WebDriver protocol."""

import base64
import json
import os
import shutil
from pathlib import Path
from typing import Any

from harness import Failure, Sandbox, eventually, fetch, free_port

FLAGS = [
    "--headless",
    "--disable-gpu",
    "--disable-dev-shm-usage",
    "--hide-scrollbars",
    "--no-first-run",
    # The browser reaches nothing but loopback.
    "--disable-background-networking",
    "--disable-component-update",
    "--disable-quic",
    "--disable-sync",
    "--no-proxy-server",
    "--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.0.0.1",
]


class Browser:
    """One tab. The browser ends with the sandbox."""

    def __init__(self, box: Sandbox) -> None:
        port = free_port()
        box.start("chromedriver", "chromedriver", f"--port={port}")
        self.url = f"http://127.0.0.1:{port}"
        eventually("chromedriver listens", lambda: self.call("status")["ready"])
        # Chromium refuses to run as root with its sandbox.
        flags = [*FLAGS, "--no-sandbox"] if os.geteuid() == 0 else FLAGS
        options = {
            "goog:chromeOptions": {"binary": shutil.which("chromium"), "args": flags},
            "goog:loggingPrefs": {"browser": "ALL", "performance": "ALL"},
        }
        session = self.call("session", {"capabilities": {"alwaysMatch": options}})
        self.url += f"/session/{session['sessionId']}"
        self.emulate()

    def call(self, path: str, body: object = None) -> Any:
        response = fetch(f"{self.url}/{path}", body)
        if response.status != 200:
            raise Failure(f"WebDriver {path}: {response.json()['value']['message']}")
        return response.json()["value"]

    def devtools(self, command: str, **parameters: object) -> Any:
        return self.call("goog/cdp/execute", {"cmd": command, "params": parameters})

    def emulate(self, width: int = 1100, scheme: str = "light") -> None:
        metrics = {"width": width, "height": 700, "deviceScaleFactor": 1, "mobile": width < 600}
        self.devtools("Emulation.setDeviceMetricsOverride", **metrics)
        self.devtools(
            "Emulation.setEmulatedMedia", features=[{"name": "prefers-color-scheme", "value": scheme}]
        )

    def open(self, url: str) -> None:
        self.call("url", {"url": url})

    def evaluate(self, expression: str, *arguments: object) -> Any:
        return self.call("execute/sync", {"script": f"return {expression}", "args": arguments})

    def texts(self, selector: str) -> list[str]:
        """The text of each visible element that matches."""
        visible = "[...document.querySelectorAll(arguments[0])].filter((each) => each.checkVisibility())"
        return list(self.evaluate(f"{visible}.map((each) => each.innerText)", selector))

    def text(self, selector: str) -> str:
        return "\n".join(self.texts(selector))

    def style(self, selector: str, name: str) -> str:
        return str(
            self.evaluate(
                "getComputedStyle(document.querySelector(arguments[0]))[arguments[1]]", selector, name
            )
        )

    def requests(self) -> set[str]:
        """The URLs requested since the last call."""
        events = [
            json.loads(line["message"])["message"] for line in self.call("se/log", {"type": "performance"})
        ]
        sent = [event for event in events if event["method"] == "Network.requestWillBeSent"]
        return {event["params"]["request"]["url"] for event in sent}

    def errors(self) -> list[str]:
        """Exceptions and violations of the content security policy since the last call."""
        lines = self.call("se/log", {"type": "browser"})
        return [
            line["message"] for line in lines if line["level"] == "SEVERE" and line["source"] != "network"
        ]

    def screenshot(self, name: str) -> None:
        if directory := os.environ.get("SCREENSHOTS"):
            clip = self.devtools("Page.getLayoutMetrics")["cssContentSize"] | {"scale": 1}
            picture = self.devtools("Page.captureScreenshot", clip=clip, captureBeyondViewport=True)
            Path(directory).mkdir(parents=True, exist_ok=True)
            Path(directory, f"{name}.png").write_bytes(base64.b64decode(picture["data"]))
