"""Serves quiet_pages.py with Django."""

from pathlib import Path

import quiet_pages
from django.conf import settings
from django.core.wsgi import get_wsgi_application
from django.http import HttpResponse
from django.urls import re_path

settings.configure(
    ALLOWED_HOSTS=["wrong.example" if Path("fault").read_text() == "hosts" else "shop.example"],
    MIDDLEWARE=["django.middleware.common.CommonMiddleware"],
    ROOT_URLCONF=__name__,
    SECRET_KEY="test",
)


def answer(request):
    body, status, headers = quiet_pages.answer(request.method, request.get_full_path(), request.headers)
    return HttpResponse(body, status=status, headers=headers)


urlpatterns = [re_path("", answer)]
app = get_wsgi_application()
