# pyright: basic, reportMissingImports=false
"""Stands in for the shop's own authentication."""

from rest_framework.authentication import RemoteUserAuthentication


class UserHeader(RemoteUserAuthentication):
    """Trusts the header ``X-User``, and creates the users that it names."""

    header = "HTTP_X_USER"
