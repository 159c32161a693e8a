"""The states of a visitor's request, the events that change them, and how each state looks."""

import re
from pathlib import Path

import gradio as gr
import pytest

from demo_t2v.web.generation import StepUpdate
from demo_t2v.web.history import GenerationResult
from demo_t2v.web.request import GenerationRequest
from demo_t2v.web.results_panel import ResultsPanel
from demo_t2v.web.visitor import Event, State, Visitor

# The state after each event. A dash marks an event that the state ignores.
TABLE = """
         submit  refuse  drop    start    progress  finish  fail    stop     show
idle     queued  failed  -       -        -         -       -       -        idle
queued   -       -       failed  running  -         -       -       stopped  -
running  -       -       -       -        running   done    failed  stopped  -
done     queued  failed  -       -        -         -       -       -        idle
failed   queued  failed  -       -        -         -       -       -        idle
stopped  queued  failed  -       -        -         -       -       -        idle
"""
EVENTS, *ROWS = (line.split() for line in TABLE.strip().splitlines())
CELLS = [(state, *cell) for state, *row in ROWS for cell in zip(EVENTS, row, strict=True)]
PATHS = {
    "idle": [],
    "queued": ["submit"],
    "running": ["submit", "start"],
    "done": ["submit", "start", "finish"],
    "failed": ["submit", "start", "fail"],
    "stopped": ["submit", "stop"],
}
REQUEST = GenerationRequest("generate", "a car", "", {"seed": 7, "num_inference_steps": 1})
RESULT = GenerationResult(REQUEST, Path("missing"), (), None, "demo-t2v", 1.0)


def send(visitor, event, ticket=None):
    ticket = ticket or visitor.ticket
    {
        "submit": lambda: visitor.submit(REQUEST),
        "refuse": lambda: visitor.refuse("Enter a prompt."),
        "drop": lambda: visitor.drop("The queue is full."),
        "start": lambda: visitor.start(ticket),
        "progress": lambda: visitor.report(ticket, StepUpdate(3, 8)),
        "finish": lambda: visitor.finish(ticket, RESULT),
        "fail": lambda: visitor.fail(ticket, "It broke."),
        "stop": visitor.stop,
        "show": lambda: visitor.show(RESULT),
    }[event]()


def reach(state):
    visitor = Visitor()
    for event in PATHS[state]:
        send(visitor, event)
    return visitor


@pytest.fixture(scope="module")
def panel():
    with gr.Blocks(analytics_enabled=False):
        return ResultsPanel(Path(), None, [gr.Button()], gr.HTML())


def test_the_table_is_complete():
    assert [row[0] for row in ROWS] == [state.name.lower() for state in State]
    assert [event.name.lower() for event in Event] == EVENTS


@pytest.mark.parametrize(("state", "event", "after"), CELLS)
def test_event_leads_to_the_listed_state(panel, state, event, after):
    visitor = reach(state)
    send(visitor, event)
    assert visitor.state.name.lower() == (state if after == "-" else after)
    is_busy = visitor.state in (State.QUEUED, State.RUNNING)
    shown = panel.render(visitor)
    assert shown[panel.stop]["visible"] == is_busy
    assert shown[panel.timer]["active"] == (is_busy or bool(visitor.generating))
    assert shown[panel.start_buttons[0]]["interactive"] != is_busy


@pytest.mark.parametrize(
    ("state", "event"), [(state, event) for state, event, after in CELLS if after == "-"]
)
def test_an_ignored_event_leaves_the_status_unchanged(panel, state, event):
    def read_status():
        return re.sub(r' data-(revision|seed)="\d+"', "", panel.render(visitor)[panel.status])

    visitor = reach(state)
    before = read_status()
    send(visitor, event)
    assert read_status() == before


@pytest.mark.parametrize("event", ["start", "progress", "finish", "fail"])
@pytest.mark.parametrize("state", ["queued", "running"])
def test_late_events_of_a_stopped_request_do_not_reach_the_next(panel, state, event):
    visitor = reach("running")
    earlier = visitor.ticket
    for step in ["stop", *PATHS[state]]:
        send(visitor, step)
    before = panel.render(visitor)
    send(visitor, event, earlier)
    assert panel.render(visitor) == before
