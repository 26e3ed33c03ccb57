"""The entry for `INSTALLED_APPS`. The app has no models."""

from django.apps import AppConfig


class AegisConfig(AppConfig):
    name = "aegis_cluster.integrations.django"
    label = "aegis_cluster"
    verbose_name = "Aegis Cluster"
