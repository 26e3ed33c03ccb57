# A node of Aegis Cluster; docker-compose.cluster.yml builds it from the top of the checkout.
FROM python:3.12-slim AS build
WORKDIR /source
COPY pyproject.toml pytest_aegis.py README.md LICENSE NOTICE ./
COPY aegis_cluster aegis_cluster
# Backups in object stores, the dashboard and metrics, SQL, Parquet, connectors, and erasable events.
RUN pip install --no-cache-dir --prefix=/installed ".[backup,crypto,http,mysql,parquet,postgres,sql]"

FROM python:3.12-slim
COPY --from=build /installed /usr/local
RUN useradd --system --uid 10001 aegis \
    && for volume in node-1 node-2 node-3 public client; do \
        install -d -m 755 -o aegis /var/lib/aegis/$volume; done

COPY nodes/docker /etc/aegis
COPY nodes/entrypoint /usr/local/bin/aegis-entrypoint

USER aegis
WORKDIR /var/lib/aegis/client
ENTRYPOINT ["aegis-entrypoint"]
CMD ["--help"]
