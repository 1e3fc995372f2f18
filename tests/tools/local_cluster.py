"""Real nodes in one network namespace, for tests/tools/pictures and tests/bench/cluster-size."""

import http.client
import json
import os
import socket
import subprocess
import sys
import time
from pathlib import Path


def enter_namespaces():
    """Runs this script again as root of new namespaces. No packet leaves them, and all processes end with the script."""
    if os.getpid() != 1:
        spaces = ["--map-root-user", "--net", "--pid", "--mount-proc", "--fork", "--kill-child"]
        os.execvp("unshare", ["unshare", *spaces, sys.executable, "-B", *sys.argv])
    subprocess.run(["ip", "link", "set", "lo", "up"], check=True)


def wait_for(what, condition, seconds=120, pause=0.05):
    """Returns the seconds until `condition()` is true. A refused connection counts as false."""
    began = time.monotonic()
    while time.monotonic() - began < seconds:
        try:
            if condition():
                return time.monotonic() - began
        except OSError:
            pass
        time.sleep(pause)
    sys.exit(f"this did not happen within {seconds} s: {what}")


class Node:
    """A running `scrimp ROLE` at its own IP address. The nodes of a cluster share `directory`, with key and seeds."""

    def __init__(self, program, directory, role, name, address, settings="", arguments=()):
        self.name, self.address = name, address
        home, key, seeds = Path(directory, name), Path(directory, "key"), Path(directory, "seeds")
        home.mkdir()
        seeds.mkdir(exist_ok=True)
        if not key.exists():
            subprocess.run([program, "keygen", key], check=True, capture_output=True)
        (home / "config.toml").write_text(settings)
        self.socket = home / "admin.sock"
        self.options = ["--config", home / "config.toml", "--admin", f"unix:{self.socket}"]
        subprocess.run(["ip", "address", "add", address, "dev", "lo"], check=True)
        command = [program, role, *self.options, "--name", name, "--key", key, "--seed", f"file://{seeds}"]
        command += ["--bind", f"{address}:7377", *arguments]
        variables = {"PATH": os.environ["PATH"], "STATE_DIRECTORY": home, "SCRIMP_NOTICES": "off"}
        with open(home / "log", "w") as log:
            self.process = subprocess.Popen(command, env=variables, stdout=log, stderr=log)

    def get(self, path):
        """Returns the body of a page of the admin API."""
        connection = http.client.HTTPConnection("localhost")
        with socket.socket(socket.AF_UNIX) as connection.sock:
            connection.sock.settimeout(30)
            connection.sock.connect(str(self.socket))
            connection.request("GET", path)
            return connection.getresponse().read().decode()

    def members(self):
        return json.loads(self.get("/v1/members"))["members"]

    def apps(self):
        return json.loads(self.get("/v1/apps"))["apps"]

    def ready_backends(self):
        """Returns the names of the nodes to which this balancer sends requests."""
        return {backend["node"] for app in self.apps() for backend in app["backends"] if backend["state"] == "ready"}
