"""Reads `AWS_PROFILE` through botocore, because obstore knows only keys and roles."""

from __future__ import annotations

import os
from datetime import UTC, datetime, timedelta
from typing import Any, Final

from aegis_cluster.basics.text.extras import install_command
from aegis_cluster.errors import ConfigError

_ASK_AGAIN: Final = timedelta(minutes=10)
"""botocore renews temporary credentials a quarter of an hour before they expire."""


def profile_options() -> dict[str, Any]:
    """Return obstore's arguments for the profile, if one is named. Raises `ConfigError`.

    As in Amazon's own clients, keys, a region and an address in the environment come first.
    """
    profile = os.environ.get("AWS_PROFILE")
    if not profile or os.environ.get("AWS_ACCESS_KEY_ID"):
        return {}
    try:
        from botocore.exceptions import BotoCoreError, ClientError
        from botocore.session import Session
    except ImportError:
        raise ConfigError(f"AWS_PROFILE needs botocore: {install_command('backup')}.") from None
    try:
        session = Session(profile=profile)
        settings = session.get_scoped_config()
        credentials = session.get_credentials()
        if credentials is None:
            raise ConfigError(f"The profile {profile!r} of AWS_PROFILE has no credentials.")
        credentials.get_frozen_credentials()  # an expired login fails here
    except (BotoCoreError, ClientError) as error:
        raise ConfigError(
            f"The profile {profile!r} of AWS_PROFILE cannot be used: {error}", key="AWS_PROFILE"
        ) from None

    def current() -> dict[str, Any]:
        frozen = credentials.get_frozen_credentials()
        return {
            "access_key_id": frozen.access_key,
            "secret_access_key": frozen.secret_key,
            "token": frozen.token,
            "expires_at": datetime.now(UTC) + _ASK_AGAIN,
        }

    options: dict[str, Any] = {"credential_provider": current}
    if "region" in settings and not os.environ.keys() & {"AWS_REGION", "AWS_DEFAULT_REGION"}:
        options["region"] = settings["region"]
    if "endpoint_url" in settings and not os.environ.keys() & {"AWS_ENDPOINT_URL", "AWS_ENDPOINT"}:
        options["endpoint"] = settings["endpoint_url"]
    return options
