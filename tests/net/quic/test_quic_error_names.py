"""The codes that both engines share agree with those of aioquic."""

from __future__ import annotations

from aioquic.quic.packet import QuicErrorCode, QuicProtocolVersion
from aioquic.tls import AlertDescription

from rpcnet._net.quic.close import error_name
from rpcnet._net.quic.connection import VERSION


def test_the_version_is_that_of_rfc_9000():
    assert VERSION == QuicProtocolVersion.VERSION_1


def test_errors_of_quic_and_alerts_of_tls_have_their_standard_names():
    errors = {code.value: code.name.lower() for code in QuicErrorCode if code < QuicErrorCode.CRYPTO_ERROR}
    alerts = {QuicErrorCode.CRYPTO_ERROR + alert: alert.name for alert in AlertDescription}
    assert {code: error_name(code) for code in errors | alerts} == errors | alerts


def test_an_unknown_alert_is_named_by_its_number_and_an_unknown_error_has_no_name():
    assert (error_name(0x1FF), error_name(0xFF), error_name(0x200)) == ("alert_255", None, None)
