"""The web UI's theme, style sheet, script and launch options."""

from __future__ import annotations

from pathlib import Path
from typing import Any, Final

import gradio as gr
from starlette.middleware import Middleware

from demo_t2v.core.limits import MAX_UPLOAD_BYTES
from demo_t2v.web.guard import RequestGuard

_SYSTEM_FONTS: Final = ("system-ui", "sans-serif")
_SYSTEM_MONO: Final = ("ui-monospace", "monospace")


def get_launch_options() -> dict[str, Any]:
    """Return the keyword arguments for `gr.Blocks.launch`.

    The arguments configure the appearance and request limits, and prevent requests to third-party
    hosts.
    """
    folder = Path(__file__).parent
    scripts = ("page.js", "undo.js", "timeline.js")
    script = "".join((folder / name).read_text("utf-8") for name in scripts)
    return {
        "theme": _build_theme(),
        "css_paths": [folder / "page.css"],
        "head": f"<script>{script}</script>",
        "footer_links": [],
        "max_file_size": MAX_UPLOAD_BYTES,  # lets the browser refuse a file before sending it
        "app_kwargs": {"middleware": [Middleware(RequestGuard)]},
        "state_session_capacity": 100,  # each holds a copy of the page's config, but no user data
        "run_history": False,  # would expose prompts to the next user of the browser
        "enable_monitoring": False,
        "ssr_mode": False,
    }


def _build_theme() -> gr.themes.Base:
    """Adapt Gradio's Soft theme with system fonts, plain labels and higher contrast."""
    theme = gr.themes.Soft(
        primary_hue="violet", neutral_hue="slate", font=_SYSTEM_FONTS, font_mono=_SYSTEM_MONO
    )
    labels = {
        f"block_{element}_{part}{mode}": value
        for element, fill in (("title", "transparent"), ("label", "*background_fill_primary"))
        for mode, text in (("", "*neutral_700"), ("_dark", "*neutral_200"))
        for part, value in (("text_color", text), ("background_fill", fill))
    }
    return theme.set(
        **labels,
        body_background_fill="*neutral_50",
        block_background_fill="transparent",
        block_background_fill_dark="transparent",
        block_border_width="0px",
        block_padding="0",
        block_shadow="none",
        block_title_padding="0 0 var(--spacing-sm)",
        block_title_text_weight="600",
        body_text_color_subdued="*neutral_600",
        body_text_color_subdued_dark="*neutral_300",
        block_info_text_color="*neutral_600",
        block_info_text_color_dark="*neutral_300",
        error_text_color_dark=gr.themes.colors.red.c400,
        input_border_color="*neutral_300",
        input_border_color_dark="*neutral_600",
        input_border_color_focus="*primary_600",
        input_border_color_focus_dark="*primary_300",
        input_border_width="1px",
        input_placeholder_color="*neutral_500",
        input_placeholder_color_dark="*neutral_400",
        input_shadow_focus="inset 0 0 0 1px *input_border_color_focus",
        input_shadow_focus_dark="inset 0 0 0 1px *input_border_color_focus",
        button_primary_background_fill="*primary_600",
        button_primary_background_fill_dark="*primary_600",
        button_primary_background_fill_hover="*primary_700",
        button_secondary_background_fill_hover_dark="*neutral_500",
        button_primary_background_fill_hover_dark="*primary_700",
        checkbox_border_color="*neutral_400",
        checkbox_label_background_fill_selected="*primary_600",
    )
