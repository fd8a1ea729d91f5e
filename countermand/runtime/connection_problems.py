"""Why a connection to Temporal failed. The SDK reports most causes as the same error."""

import asyncio
import ssl

from temporalio.service import TLSConfig

_DEADLINE = 3.0


async def describe_problem(address: str, tls: TLSConfig | bool) -> str:
    """Connect again without the SDK, and return what fails and how to fix it.

    Args:
        address: Temporal's address, host:port.
        tls: The settings of the failed connection.
    """
    host, _, port = address.rpartition(":")
    config = tls if isinstance(tls, TLSConfig) else TLSConfig()
    try:
        authorities = config.server_root_ca_cert
        context = ssl.create_default_context(cadata=authorities.decode() if authorities else None) if tls else None
        async with asyncio.timeout(_DEADLINE):
            _, writer = await asyncio.open_connection(
                host.strip("[]"), int(port), ssl=context, server_hostname=(config.domain or None) if tls else None
            )
        writer.transport.abort()
    except ssl.SSLCertVerificationError as error:
        return (
            f"Temporal's certificate at {address} is not trusted ({error.verify_message}): set "
            "TEMPORAL_TLS_SERVER_CA_CERT_PATH to its authority, or TEMPORAL_TLS_SERVER_NAME to the name it is for"
        )
    except ssl.SSLError as error:
        return f"TLS fails at {address} ({error.reason}): does the server use TLS, and are the certificates in PEM?"
    except OSError:
        return f"Temporal does not respond at {address}: start it, or set COUNTERMAND_TEMPORAL_HOST"
    if tls:
        return (
            f"Temporal at {address} closes the connection: set TEMPORAL_TLS_CLIENT_CERT_PATH and "
            "TEMPORAL_TLS_CLIENT_KEY_PATH to a client certificate that it accepts"
        )
    return f"the server at {address} does not respond as Temporal: if it requires TLS, set TEMPORAL_TLS=true"
