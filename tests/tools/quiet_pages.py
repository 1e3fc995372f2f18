"""The pages of a shop for tests/e2e/monitoring. quiet_shop.py serves them with Flask, and quiet_django.py with Django.
quiet_shop.cjs is the same in Express.

The working directory is a release. Its file `fault` is read at each request:

    500, hang          all pages fail, or hang
    cart, cart-hang    only /cart does
    login              /cart fails for a visitor with a cookie
    removed            /cart is not found
    redirect           / redirects to /broken
    starting           all pages respond with 503 for 4 s from the first request
    csrf               Express responds to each POST with 403
    hosts              Django has a wrong ALLOWED_HOSTS

/broken always fails, and /up never. /slow has a capacity of 20 a second. Each request but /up is a line in the file that
REQUESTS names. A browser gets three images with each page, and 40 slow ones with /gallery.
In Express, each release but r1 has the form /subscribe, which fails without a query.
"""

import functools
import os
import time
from pathlib import Path

RELEASE = Path.cwd().name
first_request = functools.cache(time.monotonic)


def answer(method, target, headers):
    """Returns the body, the status and the headers."""
    page = target.partition("?")[0][1:]
    if page == "up" or method == "OPTIONS":
        return "up", 200, {}
    with open(os.environ["REQUESTS"], "a") as log:
        log.write(f"{RELEASE} {method} {target} {headers['Host']} {headers.get('User-Agent', '')}\n")
    while (fault := Path("fault").read_text()) in ("hang", f"{page}-hang"):
        time.sleep(0.1)
    if fault == "starting" and time.monotonic() < first_request() + 4:
        return RELEASE, 503, {}
    if fault == "starting" and "X-Forwarded-For" not in headers:
        return RELEASE, 500, {}
    if fault == "removed" and page == "cart":
        return RELEASE, 404, {}
    if fault == "redirect" and not page:
        return RELEASE, 302, {"Location": "broken"}
    if fault in ("500", page or "/") or page == "broken" or (fault, page) == ("login", "cart") and "Cookie" in headers:
        return RELEASE, 500, {}
    time.sleep(0.4 if page.startswith("slow") else 0)
    if page.endswith(".svg"):
        return "<svg xmlns='http://www.w3.org/2000/svg' width='9' height='9'/>", 200, {"Content-Type": "image/svg+xml"}
    folder, count = ("slow", 40) if page == "gallery" else ("static", 3 * ("Chrome" in headers.get("User-Agent", "")))
    return RELEASE + "".join(f"<img src=/{folder}/{number}.svg>" for number in range(count)), 200, {}
