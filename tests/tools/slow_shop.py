"""A site in Flask for tests/e2e/traffic/overload.rs. A page takes 0.1 s, so two threads serve 20 a second."""

import itertools
import os
import time

from flask import Flask

app = Flask(__name__)
numbers = itertools.count()


@app.route("/", defaults={"page": ""}, methods=["GET", "POST"])
@app.route("/<path:page>", methods=["GET", "POST"])
def answer(page):
    # The first request is the smoke test.
    time.sleep(300 if "SHOP_HANGS" in os.environ and next(numbers) > 0 else 0.1)
    return f"page {page}"
