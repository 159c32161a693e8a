# Defines the `deepspeed` function used by both launcher scripts. See launch.py for its arguments.
deepspeed() {
    if ! type -P deepspeed demo-t2v > /dev/null; then
        echo "demo-t2v: DeepSpeed is not installed. Run \`pip install -r requirements.txt\`." >&2
        exit 2
    fi
    exec python "$(dirname "${BASH_SOURCE[0]}")/launch.py" "$@"
}
[ "${BASH_SOURCE[0]}" != "$0" ] || deepspeed "$@"
