"""Calls the web UI's event handlers without a browser."""

from types import SimpleNamespace
from unittest.mock import patch

import gradio as gr

from demo_t2v.core.file_names import get_public_name
from demo_t2v.core.shell import split_command
from demo_t2v.web.history import History
from demo_t2v.web.page import Page

HTTP = SimpleNamespace(headers={"host": "127.0.0.1:7860"}, request=None)
"""Stands in for the `gr.Request` of a browser on the server's machine."""
KEY = "visitor"


def create_page(session, saving=None):
    with patch("gradio.routes.App.create_app"), gr.Blocks(analytics_enabled=False):  # no server
        return Page(session, saving)


def submit(page, tab="generate", prompt="a car falls", motion="", http=HTTP, **options):
    """Submit a tab, wait until the request ends and return the HTML of the status."""
    values = page.session.limits.get_initial_values(**{"num_inference_steps": 1} | options)
    page.requests.get_visitor(http, KEY, is_expected=False)
    shown = page.requests.submit(tab, http, KEY, None, prompt, motion, *values)
    if ticket := shown[page.layout.ticket]:
        *_, shown = page.requests.run(http, KEY, ticket)
    assert not shown[page.layout.results.stop]["visible"]
    return shown[page.layout.results.status]


def find_submit_events(config):
    """Return the Generate button's two events in an app's config: validation, then the queue."""
    events = {event["id"]: event for event in config["dependencies"]}
    queued = next(event for event in events.values() if event["backend_fn"] and event["queue"])
    return events[events[queued["trigger_after"]]["trigger_after"]], queued


def load_result(page, result):
    """Click the only entry of the visitor's history and return the updates."""
    page.requests.visitors[KEY].history = History((result,))
    return page.requests.load_result(HTTP, gr.EventData(None, {"result": result.folder.name}), KEY)


def restore_paths(command, *paths):
    """Return the arguments of a displayed command, with the `paths` that the page has shortened."""
    full = {get_public_name(str(path)): str(path) for path in paths}
    options = (word.partition("=") for word in split_command(command)[1:])
    return [flag + equals + full.get(value, value) for flag, equals, value in options]
