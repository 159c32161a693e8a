#!/usr/bin/env bash
# Download the official weights to modelscopet2v/ and demo/ next to this script. Rerun it to resume.
set -euo pipefail
if ! type demo-t2v > /dev/null 2>&1; then
    echo "models/download.sh requires the demo-t2v command. Run \`pip install -r requirements.txt\`." \
        "That command replaces any torch other than 2.13.0. To keep yours, see docs/installation.md." >&2
    exit 2
fi
exec demo-t2v download base demo --to "$(dirname "$0")"
