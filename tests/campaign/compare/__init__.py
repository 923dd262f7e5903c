"""Play the same histories on a release and on this checkout, and check that the checkout is no worse on the whole.

A rule that helps in one situation can harm another, and a test written for the rule does not show it. This campaign
needs no foresight, because the release defines what is good enough. See ``tests/campaign/README.md``.
"""
