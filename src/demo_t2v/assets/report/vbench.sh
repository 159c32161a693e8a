# VBench requires CUDA and Python 3.11 or older.
python3.11 -m venv vbench-env
(
source vbench-env/bin/activate
pip install torch torchvision --index-url https://download.pytorch.org/whl/cu118
pip install vbench=={{ version }}
{% if needs_detectron %}
pip install 'detectron2@git+https://github.com/facebookresearch/detectron2.git'
{% endif %}
cd {{ folder }}
{% for dimension in dimensions %}
{% if dimension == "temporal_flickering" %}
vbench static_filter --videos_path {{ videos }}
vbench evaluate --videos_path filter_results/filtered_videos --dimension {{ dimension }}
{% else %}
vbench evaluate --videos_path {{ videos }} --dimension {{ dimension }}{{ custom }}
{% endif %}
{% endfor %}
)
cd {{ folder }}
demo-t2v evaluate vbench import evaluation_results/*_eval_results.json --export . --vbench-version {{ version }} --out results.json
