"""Serves quiet_pages.py with Flask."""

import quiet_pages
from flask import Flask, request

app = Flask(__name__, static_folder=None)


@app.route("/", defaults={"page": ""}, methods=["GET", "POST"])
@app.route("/<path:page>", methods=["GET", "POST"])
def answer(page):
    return quiet_pages.answer(request.method, request.full_path.rstrip("?"), request.headers)
