"""The plan of a queue whose code cannot even call a run that has begun."""

import pytest

from aegis_cluster import TaskQueue
from tests.background.workflows.test_changes import deploy, warnings_of


@pytest.mark.parametrize("name", ["order", "another"])
def test_a_run_that_the_code_cannot_call_is_not_replayed(aegis, name):
    old, order = deploy(aegis, [])
    order.enqueue_blocking()
    aegis.run_until_idle(old)
    new = TaskQueue("orders", engine=aegis.engine)

    @new.workflow(name=name)
    async def with_an_argument(number: int) -> None:
        await new.current_job.wait_for("end")

    (warning,) = warnings_of(aegis, new)
    assert warning.startswith("The new code could not run 1 of the waiting tasks")
