"""Keep the secrets of a bucket out of the saved configuration, which lies among the logs that people share."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Any

from lightning_dopt_command.errors import BadInputError

_ADDRESSES = "endpoint endpoint_url endpoint_url_s3 sts_endpoint storage_endpoint authority_host base_url proxy_url"
"""Harmless unless they have a user's name or a query."""
_HARMLESS = """
profile region default_region bucket bucket_name container_name account_name storage_account_name tenant_id client_id
role_arn role_session_name service_account application_credentials web_identity_token_file federated_token_file
checksum_algorithm conditional_put server_side_encryption sse_kms_key_id user_agent default_content_type
timeout connect_timeout read_timeout pool_idle_timeout proxy_excludes proxy_ca_certificate root_certificate
"""
"""The texts among the settings of ``obstore`` that only name something, such as a place or a file."""


def refuse_secrets(config: Any) -> None:
    """Check the ``store_options`` of a parsed command line.

    Raises:
        BadInputError: one of them is not known to be harmless.
    """
    strategy = config.trainer.strategy
    for kind in ("init_args", "dict_kwargs"):
        for name in _doubtful(dict(getattr(strategy, kind, {})).get("store_options") or {}):
            raise BadInputError(
                f"store_options: {name} would be saved with the logs, and may be a secret; pass it by a profile or by "
                "the environment, as AWS_..., GOOGLE_... or AZURE_..."
            )


def _doubtful(options: Mapping[str, Any]) -> Iterator[str]:
    for name, value in options.items():
        plain = name.lower().removeprefix("aws_").removeprefix("google_").removeprefix("azure_")
        is_flag = str(value).lower() in ("true", "false", "none")
        is_bare_address = plain in _ADDRESSES.split() and not set("@?") & set(str(value))
        if name == "client_options" and isinstance(value, Mapping):
            yield from _doubtful(value)
        elif not (is_flag or is_bare_address or plain in _HARMLESS.split()):
            yield name
