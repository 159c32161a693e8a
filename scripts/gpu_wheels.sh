#!/usr/bin/env bash
# Runs scripts/gpu/wheels.sh. Earlier releases documented this path.
exec bash "$(dirname "${BASH_SOURCE[0]}")/gpu/wheels.sh" "$@"
