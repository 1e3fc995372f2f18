"""A site in Flask for tests/e2e/traffic/overload.rs. A page takes 0.1 s, so two threads serve 20 a second."""

import os
import time

from flask import Flask, request

app = Flask(__name__)


@app.route("/", defaults={"page": ""}, methods=["GET", "POST"])
@app.route("/<path:page>", methods=["GET", "POST"])
def answer(page):
    # A smoke test sends no cookie.
    time.sleep(300 if "SHOP_HANGS" in os.environ and request.cookies else 0.1)
    return f"page {page}"
