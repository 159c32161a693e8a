# Defines the `deepspeed` function used by both launcher scripts. See launch.py for its arguments.
deepspeed() {
    if ! type -P deepspeed demo-t2v > /dev/null; then
        echo "demo-t2v: DeepSpeed is not installed. Run \`pip install -r requirements.txt\`." \
            "That command replaces any torch other than 2.13.0. To keep yours, see docs/installation.md." >&2
        exit 2
    fi
    exec python "$(dirname "${BASH_SOURCE[0]}")/launch.py" "$@"
}
[ "${BASH_SOURCE[0]}" != "$0" ] || deepspeed "$@"
