"""A Django site in one file, for tests/support/django.rs.

    /up          responds with 200 at once
    any other    waits for ?seconds=N, and responds with the length of the request's body

Each request but /up is noted in the file REQUESTS when it begins.
"""

import os
import time

from django.conf import settings
from django.core.wsgi import get_wsgi_application
from django.http import HttpResponse
from django.urls import re_path


def respond(text):
    return HttpResponse(text, headers={"Content-Length": len(text)})


def work(request):
    with open(os.environ["REQUESTS"], "a") as requests:
        requests.write(f"{request.method} {request.path}\n")
    length = len(request.body)
    time.sleep(float(request.GET.get("seconds", 0)))
    return respond(str(length))


settings.configure(ROOT_URLCONF=__name__, ALLOWED_HOSTS=["*"], DATA_UPLOAD_MAX_MEMORY_SIZE=None)
urlpatterns = [re_path("^up$", lambda request: respond("up")), re_path("", work)]
application = get_wsgi_application()
