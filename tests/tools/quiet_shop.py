"""A shop in Flask for tests/e2e/monitoring/quiet.rs. quiet_shop.cjs is the same in Express.

The working directory is a release. Its file `fault` is read at each request: `500` and `hang` are for all pages, and `cart`
fails only /cart. /broken always fails, and /up never. Each other request is a line in the file that REQUESTS names.
"""

import os
import time
from pathlib import Path

from flask import Flask, request

app = Flask(__name__)
RELEASE = Path.cwd().name


@app.route("/", defaults={"page": ""}, methods=["GET", "POST"])
@app.route("/<path:page>", methods=["GET", "POST"])
def answer(page):
    if page == "up":
        return "up"
    with open(os.environ["REQUESTS"], "a") as log:
        log.write(f"{RELEASE} {request.method} {request.full_path.rstrip('?')} {request.host} {request.user_agent}\n")
    while (fault := Path("fault").read_text()) == "hang":
        time.sleep(0.1)
    return RELEASE, 500 if fault in ("500", page or "/") or page == "broken" else 200
