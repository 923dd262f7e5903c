"""A Django application that calls a cluster."""

import doubling
from django.conf import settings
from django.core.wsgi import get_wsgi_application
from django.http import JsonResponse
from django.urls import path

settings.configure(ROOT_URLCONF=__name__, ALLOWED_HOSTS=["127.0.0.1"], SECRET_KEY="for a test")
doubler = doubling.connect()


def double(request, number):
    return JsonResponse({"result": doubler.double(number)})


urlpatterns = [path("double/<int:number>", double)]
app = get_wsgi_application()
