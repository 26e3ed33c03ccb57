"""The dashboard's routes for materialized views."""

from __future__ import annotations

import pytest

from aegis_cluster.stream import StreamProcessor
from tests.http.test_dashboard import ask, look, until

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("quiet")]
QUERY = "SELECT sum(price::INTEGER) AS total FROM sales"


def test_a_view_is_shown_with_its_query_and_its_failure_to_who_may_read_it(tmp_path):
    async def test(site, _):
        ann = await site.user("ann", "read topic *")
        await site.engine.create_topic("sales")
        await site.engine.publish("sales", {"price": "1"})
        app = StreamProcessor(site.engine, "app", state_dir=tmp_path)
        app.sql(QUERY, name="sold")
        async with await app.start():
            found = await until(
                ann, "/views", lambda body: body["views"] and body["views"][0]["is_loaded"]
            )
            assert [row["name"] for row in found["views"]] == ["app.sold"]
            await site.engine.publish("sales", {"price": "one"})
            view = await until(ann, "/views/sold", lambda body: body["status"]["error"])
        assert (view["application"], view["name"], view["query"]) == ("app", "sold", QUERY)
        assert "in the message at offset 1 of sales/0" in view["status"]["error"]
        assert view["status"]["lag_records"] == 1
        assert (await ask(await site.user("bob"), "/views"))["total"] == 0
        eye = await site.user("eye", "describe topic *")
        (row,) = (await ask(eye, "/views"))["views"]
        assert (row["error"], bool(row["unknown"])) == (None, True)
        assert (await eye("GET /ui/api/views/sold")).status == 403
        assert (await ann("GET /ui/api/views/other")).status == 404

    look(test)
