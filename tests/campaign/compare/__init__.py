"""Play random histories on a release and on this checkout, and report where the checkout is worse for any caller.

A rule that helps in one situation can harm another, and a test written for the rule does not show it. This campaign
needs no foresight, because the release defines what is good enough. See ``tests/campaign/README.md``.
"""
