"""Download no more of a Hub model than the CLI needs. Imports the Hub client."""

from __future__ import annotations

from collections.abc import Collection
from pathlib import Path

from demo_t2v.backbones.specs import get_spec
from demo_t2v.core.errors import ModelError
from demo_t2v.core.hub import Repository
from demo_t2v.core.run_folder import MODEL_INDEX
from demo_t2v.loaders.hub_download import HubModel, is_weight_file
from demo_t2v.loaders.readers import read_json_object


class MinimalHubModel(HubModel):
    """Skips the components that the CLI does not load, and accepts any cached variant."""

    def _list_needed_files(self, repository: Repository) -> list[str]:
        files = super()._list_needed_files(repository)
        # `from_pretrained` may have downloaded the weights in another variant.
        if self._is_complete(repository.download([self._find_index(repository)])):
            return [file for file in files if not is_weight_file(file)]
        return files

    def _list_skipped(self, folder: Path) -> Collection[str]:
        try:
            unused = get_spec(read_json_object(folder / MODEL_INDEX)).unused_components
        except ModelError:  # a single component, or a model that must be converted first
            return self.without
        return (*self.without, *unused)
