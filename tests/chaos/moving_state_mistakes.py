"""Mistakes in the handover of state, for `test_moving_state.py`."""

from aegis_cluster.stream.node_specs import Process
from aegis_cluster.stream.runtime import exports, handovers
from aegis_cluster.stream.runtime.handover_notes import HandoverNotes


def timers_stay_behind(patch):
    patch.delitem(exports.KEYED_TAGS[Process], b"m")


def tasks_arrive_before_all_have_left(patch):
    advance = handovers.Handovers._advance
    notes_of = HandoverNotes.of

    async def hurry(self, task):
        def as_left(notes, handover):
            return {
                partition: handovers.structs.replace(note, has_left=True)
                if partition != task.source.partition
                else note
                for partition, note in notes_of(notes, handover).items()
            }

        self._notes.of = lambda handover: as_left(self._notes, handover)
        return await advance(self, task)

    patch.setattr(handovers.Handovers, "_advance", hurry)
