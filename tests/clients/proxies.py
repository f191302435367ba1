"""HAProxy, nginx, Caddy and Traefik, each with the recipe of docs/proxies.md.

Only the addresses and the paths of a recipe are replaced. What is added to it keeps the proxy on loopback and inside
its directory, and stops it from contacting any other host.
"""

import os
import re
import shutil
import signal
import subprocess
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

import pytest

PAGE = Path(__file__).parents[2] / "docs/proxies.md"
PROXY_ADDRESS = "10.0.0.9"
STOP_WAIT_S = 30


def blocks(heading: str) -> list[str]:
    """The code blocks of a section of the page."""
    section = PAGE.read_text().split(f"\n## {heading}\n")[1].split("\n## ")[0]
    return re.findall(r"^```\w+\n(.*?)^```$", section, re.MULTILINE | re.DOTALL)


def node_settings() -> str:
    """What the page adds to `node.toml`, for a proxy on this machine."""
    (settings,) = blocks("Prepare")
    return settings.replace(PROXY_ADDRESS, "127.0.0.1")


@dataclass(frozen=True)
class Site:
    """Where a proxy runs. `certificates` takes the place of /etc/ssl/s3, and `nodes` are S3 ports as `host:port`."""

    directory: Path
    certificates: Path
    port: int
    nodes: list[str]

    def recipe(self, heading: str) -> list[str]:
        replacements = {f"10.0.0.{number}:9000": node for number, node in enumerate(self.nodes, 1)}
        replacements["/etc/ssl/s3"] = str(self.certificates)
        replacements["/etc/traefik"] = str(self.directory)
        replacements["bind :443"] = f"bind 127.0.0.1:{self.port}"
        replacements["listen 443"] = f"listen 127.0.0.1:{self.port}"
        replacements['":443"'] = f'"127.0.0.1:{self.port}"'
        replacements[":443 {"] = f":{self.port} {{"
        pattern = re.compile("|".join(map(re.escape, replacements)))
        texts = [pattern.sub(lambda found: replacements[found[0]], block) for block in blocks(heading)]
        left = re.findall(r"\b10\.\d+\.\d+\.\d+|[: ]443\b|/etc/", "".join(texts))
        assert not left, f"the recipe for {heading} would use {left} of this machine or its network"
        return texts

    def write(self, name: str, text: str) -> str:
        (self.directory / name).write_text(text)
        return str(self.directory / name)


def haproxy(site: Site) -> list[str]:
    (recipe,) = site.recipe("HAProxy")
    return ["-db", "-f", site.write("haproxy.cfg", f"global\n    maxconn 256\n{recipe}")]


def nginx(site: Site) -> list[str]:
    (recipe,) = site.recipe("nginx")
    kinds = ["client_body", "proxy", "fastcgi", "uwsgi", "scgi"]
    temporary = "".join(f"{kind}_temp_path {site.directory / kind};\n" for kind in kinds)
    main = f"daemon off;\npid {site.directory}/pid;\nevents {{}}\nhttp {{\naccess_log off;\n{temporary}{recipe}}}\n"
    return ["-e", "stderr", "-c", site.write("nginx.conf", main)]


def caddy(site: Site) -> list[str]:
    (recipe,) = site.recipe("Caddy")
    options = "{\n\tadmin off\n\tauto_https off\n\tocsp_stapling off\n\tdefault_bind 127.0.0.1\n}\n"
    return ["run", "--adapter", "caddyfile", "--config", site.write("Caddyfile", options + recipe)]


def traefik(site: Site) -> list[str]:
    static, dynamic = site.recipe("Traefik")
    assert "checkNewVersion: false" in static and "sendAnonymousUsage: false" in static
    site.write("meridian.yml", dynamic)
    return ["--configFile", site.write("traefik.yml", static)]


# For each program, the function that writes its configuration and returns its arguments.
PROGRAMS: dict[str, Callable[[Site], list[str]]] = {
    "haproxy": haproxy,
    "nginx": nginx,
    "caddy": caddy,
    "traefik": traefik,
}


@contextmanager
def running(program: str, site: Site) -> Iterator[subprocess.Popen[bytes]]:
    """Starts a proxy, without waiting for it. Its output is in the file `log` of its directory."""
    if not shutil.which(program):
        pytest.skip(f"{program} is not installed")
    words = [program, *PROGRAMS[program](site)]
    environment = {"PATH": os.environ["PATH"], "HOME": str(site.directory)}
    with open(site.directory / "log", "wb") as log:
        process = subprocess.Popen(words, env=environment, stdout=log, stderr=log, start_new_session=True)
    try:
        yield process
    finally:
        if process.poll() is None:
            os.killpg(process.pid, signal.SIGKILL)  # nginx has workers
        process.wait(STOP_WAIT_S)
