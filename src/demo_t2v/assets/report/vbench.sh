# VBench requires CUDA, wget, unzip and Python 3.11 or older.
python3.11 -m venv vbench-env
(
source vbench-env/bin/activate
pip install 'torch<2.6' 'torchvision<0.21' --index-url https://download.pytorch.org/whl/cu118
pip install vbench=={{ version }}
{% if needs_detectron %}
pip install --no-build-isolation 'detectron2@git+https://github.com/facebookresearch/detectron2.git'
{% endif %}
cd {{ folder }}
{% if case_variants %}
# Some names differ only in case, so this folder must be on a case-sensitive file system.
cp -n {{ case_variants }}/*/*.mp4 {{ videos }}
{% endif %}
{% for dimension in dimensions %}
{% if dimension == "temporal_flickering" %}
# The static filter needs RAFT weights, but does not download them.
python -c "from vbench.utils import init_submodules; init_submodules(['dynamic_degree'])"
vbench static_filter --videos_path {{ videos }}
vbench evaluate --videos_path filter_results/filtered_videos --dimension {{ dimension }}
{% else %}
vbench evaluate --videos_path {{ videos }} --dimension {{ dimension }}{{ custom }}
{% endif %}
{% endfor %}
)
cd {{ folder }}
demo-t2v evaluate vbench import evaluation_results/*_eval_results.json --export . --vbench-version {{ version }} --out results.json
