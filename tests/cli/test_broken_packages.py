"""Every command names an optional package that fails to import."""

from importlib import import_module

import pytest

from demo_t2v.cli.errors import handle_cli_errors


@pytest.mark.parametrize("error", ["OSError", "ValueError"])
def test_a_broken_package_is_named_with_the_fix(tmp_path, monkeypatch, capsys, error):
    (tmp_path / "flash_attn.py").write_text(f"raise {error}('undefined symbol')", encoding="utf-8")
    monkeypatch.syspath_prepend(tmp_path)
    with pytest.raises(SystemExit) as end, handle_cli_errors():
        import_module("flash_attn")
    assert end.value.code == 2
    (line,) = capsys.readouterr().err.splitlines()
    assert "pip uninstall -y flash-attn" in line
