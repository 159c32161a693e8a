"""Check every HTTP request before Gradio parses, stores or queues it.

Gradio enforces `max_length` only in the browser, and opens the paths and URLs in an event's inputs
before the event's handler runs. The handlers therefore cannot do these checks themselves.

Gradio addresses files by their absolute paths. Visitors get paths relative to the served folder.
"""

from __future__ import annotations

import json
import os
import re
from collections.abc import AsyncIterator
from io import BytesIO
from pathlib import Path
from tempfile import TemporaryFile
from typing import IO, Any, Final
from urllib.parse import quote

import gradio as gr
from starlette.concurrency import run_in_threadpool
from starlette.datastructures import MutableHeaders, UploadFile
from starlette.requests import ClientDisconnect, Request
from starlette.responses import JSONResponse, PlainTextResponse, Response
from starlette.types import ASGIApp, Message, Receive, Scope, Send

from demo_t2v.core.limits import (
    MAX_FIELD_CHARS,
    MAX_KEY_CHARS,
    MAX_REQUEST_BYTES,
    MAX_UPLOAD_BYTES,
    MAX_VISITORS,
)
from demo_t2v.web.fields import NO_IMAGE_INPUT, RequestError
from demo_t2v.web.uploads import UploadStore, check_uploaded_image

_UPLOAD_ROUTE: Final = "/gradio_api/upload"
_QUEUE_ROUTE: Final = "/gradio_api/queue/join"
_STREAM_ROUTE: Final = "/gradio_api/queue/data"
_EVENT_ROUTES: Final = re.compile(rf"{_QUEUE_ROUTE}|/gradio_api/(run|api)/[^/]+")
_CONTROL_ROUTES: Final = ("/login", "/gradio_api/cancel", "/gradio_api/reset")
_REMOTE_FILE_ROUTES: Final = re.compile(r"/gradio_api/(proxy=|file[=/].*://)", re.DOTALL)
"""The routes on which Gradio would download a URL for the visitor."""
FILE_ROUTE: Final = "/gradio_api/file="
_REFUSAL_KEY: Final = "demo_t2v.refusal"
_STREAM_KEY: Final = "demo_t2v.has_stream"
_QUEUE_FULL: Final = "Too many requests are waiting. Try again later."
_FILE_MISSING: Final = "This file does not exist or has expired. Generate the video again."
_BROWSER_COOKIE: Final = "demo_t2v_browser"
_MAX_BROWSER_STREAMS: Final = 5
"""A tab with a request holds one of a browser's six HTTP/1 connections, and Stop needs another."""


class _TooLargeError(RequestError):
    """Raised when the body of a request exceeds its limit."""


def get_refusal(request: gr.Request) -> str:
    """Return why the session's last event was refused since it joined the queue, or ""."""
    return str(request.request.scope.get(_REFUSAL_KEY, "")) if request.request else ""


def has_progress_stream(request: gr.Request) -> bool:
    """Return True if a request's session is listening for the progress of a queued event."""
    return bool(request.request and request.request.scope.get(_STREAM_KEY))


class RequestGuard:
    """ASGI middleware that refuses oversized input, foreign files and unused Gradio routes."""

    def __init__(self, app: ASGIApp) -> None:
        self._app = app
        self._uploads = UploadStore()
        self._refusals: dict[str, str] = {}
        self._streams: list[tuple[str | None, str | None]] = []
        """The browser and session of each open progress stream."""

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        """Pass a request on to Gradio, or answer with the reason for refusing it."""
        if scope["type"] != "http":
            await self._app(scope, receive, send)
            return
        route = scope["path"].rstrip("/")
        if route.startswith(f"{scope.get('root_path', '')}/"):
            route = route.removeprefix(scope.get("root_path", ""))
        try:
            await self._dispatch(route, Request(scope, receive), send)
        except ClientDisconnect:
            pass
        except RequestError as error:
            status = 413 if isinstance(error, _TooLargeError) else 400
            response: Response = JSONResponse({"error": str(error)}, status)
            if route == _UPLOAD_ROUTE:  # the page shows this response without parsing it
                response = PlainTextResponse(str(error), status)
            await response(scope, receive, send)

    async def _dispatch(self, route: str, request: Request, send: Send) -> None:
        if request.method == "GET" and route == _STREAM_ROUTE:
            await self._forward_stream(request, send)
        elif request.method in ("GET", "HEAD", "OPTIONS") and not _REMOTE_FILE_ROUTES.search(route):
            if route.startswith(FILE_ROUTE):
                await self._forward_download(request, send)
            else:
                await self._app(request.scope, request.receive, send)
        elif route == _UPLOAD_ROUTE:
            await self._forward_upload(request, send)
        elif route in _CONTROL_ROUTES or _EVENT_ROUTES.fullmatch(route):
            body = b"".join([chunk async for chunk in _iter_body(request, MAX_REQUEST_BYTES)])
            if route in _CONTROL_ROUTES:
                await self._app(request.scope, _replay(BytesIO(body), request).__anext__, send)
            else:
                await self._forward_event(request, body, send, is_queued=route == _QUEUE_ROUTE)
        else:
            raise RequestError("The web UI does not offer this route.")

    async def _forward_download(self, request: Request, send: Send) -> None:
        """Serve a file of the served folder. Gradio's refusal would quote the absolute path."""
        served = f"{FILE_ROUTE}{request.app.uploaded_file_dir}/"
        request.scope["path"] = request.scope["path"].replace(FILE_ROUTE, served, 1)
        is_refused = False

        async def send_unless_refused(message: Message) -> None:
            nonlocal is_refused
            is_refused = is_refused or message.get("status") == 403
            if is_refused:
                return
            if message["type"] == "http.response.start":
                _remove_file_name(MutableHeaders(scope=message))
            await send(message)

        await self._app(request.scope, request.receive, send_unless_refused)
        if is_refused:
            await PlainTextResponse(_FILE_MISSING, 403)(request.scope, request.receive, send)

    async def _forward_event(
        self, request: Request, body: bytes, send: Send, is_queued: bool
    ) -> None:
        """Validate an event, and pass on only its validated inputs."""
        try:
            event = json.loads(body)
            components = request.app.get_blocks().fns[event["fn_index"]].inputs
            inputs = list(zip(components, event["data"][: len(components)], strict=True))
        except (ValueError, LookupError, TypeError, RecursionError):
            raise RequestError("The request does not match the web UI. Reload the page.") from None
        session = str(event.get("session_hash"))
        _check_length("The session ID", session, MAX_KEY_CHARS)
        if is_queued:
            self._refusals.pop(session, None)
        request.scope[_REFUSAL_KEY] = self._refusals.get(session, "")
        request.scope[_STREAM_KEY] = any(tab == session for _, tab in self._streams)
        try:
            if is_queued:
                self._check_free_connection(request, session)
            event["data"] = [self._check_input(request, *pair) for pair in inputs]
        except RequestError as error:
            self._record_refusal(session, str(error))
            raise
        event["batched"] = False
        start, content = await self._call(
            request, _replay(BytesIO(json.dumps(event).encode()), request)
        )
        if is_queued and start["status"] == 503:
            self._record_refusal(session, _QUEUE_FULL)
        await _send_without_folder(request, start, content, send)

    def _record_refusal(self, session: str, reason: str) -> None:
        self._refusals[session] = reason
        if len(self._refusals) > MAX_VISITORS:
            del self._refusals[next(iter(self._refusals))]

    async def _call(self, request: Request, body: AsyncIterator[Message]) -> tuple[Message, bytes]:
        """Pass a request to Gradio, and return the first message and the body of its response."""
        response: list[Message] = []

        async def collect(message: Message) -> None:
            response.append(message)

        await self._app(request.scope, body.__anext__, collect)
        return response[0], b"".join(message["body"] for message in response[1:])

    async def _forward_stream(self, request: Request, send: Send) -> None:
        stream = (request.cookies.get(_BROWSER_COOKIE), request.query_params.get("session_hash"))
        self._streams.append(stream)
        try:
            await self._app(request.scope, request.receive, send)
        finally:
            self._streams.remove(stream)

    def _check_free_connection(self, request: Request, session: str) -> None:
        """Refuse a request whose progress stream would take the browser's last connection."""
        browser = request.cookies.get(_BROWSER_COOKIE)
        others = sum(owner == browser and tab != session for owner, tab in self._streams)
        if browser and others >= _MAX_BROWSER_STREAMS:
            raise RequestError(
                f"This browser already has requests in {others} other tabs. Wait for one to "
                "finish, or stop it."
            )

    def _check_input(self, request: Request, component: Any, value: Any) -> Any:
        """Validate the value of one component, and return the value that Gradio may see."""
        if isinstance(component, gr.Image) and value is not None:
            if not component.visible:
                raise RequestError(NO_IMAGE_INPUT)
            name = value.get("path") if isinstance(value, dict) else None
            path = self._uploads.use(f"{_get_folder_prefix(request)}{name}")
            return {"path": path, "meta": {"_type": "gradio.FileData"}}  # drops any data URL
        name = component.label or "A hidden field"
        if isinstance(value, dict | list):
            raise RequestError(f"{name} accepts only text or a number.")
        _check_length(name, str(value), getattr(component, "max_length", None) or MAX_FIELD_CHARS)
        return value

    async def _forward_upload(self, request: Request, send: Send) -> None:
        """Let Gradio store an upload if it is one acceptable image, and register the file."""
        components = request.app.get_blocks().blocks.values()
        if not any(isinstance(block, gr.Image) and block.visible for block in components):
            raise RequestError(NO_IMAGE_INPUT)
        _check_length("The upload ID", request.query_params.get("upload_id", ""), MAX_KEY_CHARS)
        with TemporaryFile() as body:
            start, content = await self._call(request, _receive_upload(request, body))
            size = body.tell()
        if start["status"] == 200:
            for path in json.loads(content):
                self._uploads.add(path, size)
        await _send_without_folder(request, start, content, send)


def _remove_file_name(headers: MutableHeaders) -> None:
    """Let the link name a download. Browsers prefer the name in `Content-Disposition`."""
    if disposition := headers.get("content-disposition"):
        headers["content-disposition"] = disposition.partition(";")[0]


def _get_folder_prefix(request: Request) -> str:
    return f"{Path(request.app.uploaded_file_dir)}{os.sep}"


async def _send_without_folder(request: Request, start: Message, body: bytes, send: Send) -> None:
    """Send a JSON response in which the paths and URLs of files are relative to their folder."""
    prefix = _get_folder_prefix(request)
    for text in (prefix, quote(prefix)):
        for ensure_ascii in (True, False):
            body = body.replace(json.dumps(text, ensure_ascii=ensure_ascii)[1:-1].encode(), b"")
    MutableHeaders(scope=start)["content-length"] = str(len(body))
    await send(start)
    await send({"type": "http.response.body", "body": body})


def _check_length(name: str, text: str, limit: int) -> None:
    if len(text) > limit:
        raise RequestError(f"{name} is longer than the limit of {limit:,} characters.")


async def _iter_body(request: Request, limit: int) -> AsyncIterator[bytes]:
    """Yield the chunks of a request's body, unless its declared or actual size exceeds `limit`."""
    declared = int(request.headers.get("content-length", 0))
    size = 0
    async for chunk in request.stream():
        size += len(chunk)
        if max(size, declared) > limit:
            raise _TooLargeError(f"The request is larger than the limit of {limit / 1e6:g} MB.")
        yield chunk


async def _receive_upload(request: Request, body: IO[bytes]) -> AsyncIterator[Message]:
    """Buffer an upload in `body`, validate it, and then yield its ASGI messages.

    Nothing is read until Gradio has checked the login and asks for the first message.
    """
    async for chunk in _iter_body(request, MAX_UPLOAD_BYTES):
        body.write(chunk)
    copy = Request(request.scope, _replay(body, request).__anext__)
    async with copy.form(max_files=1, max_fields=0) as form:
        file = form.get("files")
        if not isinstance(file, UploadFile):
            raise RequestError("Upload exactly one image.")
        await run_in_threadpool(check_uploaded_image, file.file)
    async for message in _replay(body, request):
        yield message


async def _replay(body: IO[bytes], request: Request) -> AsyncIterator[Message]:
    """Yield a buffered body as ASGI messages, followed by the connection's later messages."""
    body.seek(0)
    while chunk := body.read(1 << 16):
        yield {"type": "http.request", "body": chunk, "more_body": True}
    yield {"type": "http.request", "body": b"", "more_body": False}
    while True:
        yield await request.receive()
