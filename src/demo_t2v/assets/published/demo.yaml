# Results from Tables 1 to 5 of the paper. The authors measured all three models themselves.
# A metric shares a report's row with the measured metric of the same name, so it has one of our
# names only if its definition and its network are the same. `videos` is the number generated.
source: "Ruan et al., NeurIPS 2024, arXiv 2410.24219"
models: [ModelScopeT2V, ModelScopeT2V fine-tuned, DEMO]
benchmarks:
  msr-vtt-2048: &msr-vtt
    table: "Table 1, zero-shot text-to-video generation on MSR-VTT"
    metrics:
      FID (openai/clip-vit-base-patch32):
        values: [14.89, 13.80, 11.77]
        videos: 2048
        note: "The paper's FID uses CLIP features, so it is not comparable with InceptionV3's."
      FVD (I3D): {values: [557, 536, 422], videos: 2048}
      CLIPSIM (openai/clip-vit-base-patch32):
        values: [0.2941, 0.2932, 0.2965]
        videos: 59794
        note: &clipsim "The paper names no network for this metric. We assume the usual CLIP ViT-B/32."
  msr-vtt: *msr-vtt
  ucf-101:
    table: "Table 2, zero-shot text-to-video generation on UCF-101"
    metrics:
      Inception Score (network not stated):
        values: [37.55, 37.21, 36.35]
        videos: 10100
        note: "Published scores on UCF-101 usually use C3D, whereas ours uses InceptionV3."
      FVD (I3D): {values: [628.17, 612.53, 547.31], videos: 10100}
  webvid-10m:
    table: "Table 3, text-to-video generation on WebVid-10M (validation)"
    metrics:
      FID (network not stated): {values: [11.14, 10.53, 9.86], videos: 5000}
      FVD (I3D): {values: [508, 461, 351], videos: 5000}
      CLIPSIM (openai/clip-vit-base-patch32):
        values: [0.2986, 0.2952, 0.3083]
        videos: 5000
        note: *clipsim
  evalcrafter:
    table: "Table 4, zero-shot text-to-video generation on EvalCrafter"
    metrics:
      EvalCrafter VQA-A: {values: [15.12, 15.89, 19.28], videos: 700}
      EvalCrafter VQA-T: {values: [16.88, 16.39, 15.65], videos: 700}
      EvalCrafter Inception Score:
        values: [14.60, 14.92, 17.57]
        videos: 700
        note: &evalcrafter "EvalCrafter has its own implementation, so ours has a separate row."
      EvalCrafter action score: {values: [75.88, 74.23, 78.22], videos: 700}
      EvalCrafter motion AC score: {values: [44, 40, 58], videos: 700}
      EvalCrafter flow score: {values: [2.51, 2.72, 4.89], videos: 700, note: *evalcrafter}
  vbench:
    table: "Table 5, VBench, in fractions instead of percent. The paper states no number of videos"
    metrics:
      VBench dynamic degree: {values: [0.6250, 0.6375, 0.6890]}
      VBench human action: {values: [0.9040, 0.9040, 0.9060]}
      VBench temporal flickering:
        values: [0.9602, 0.9635, 0.9463]
        note: >-
          The paper does not say whether it used VBench's filter for static videos, as our export
          does. VBench's authors report 0.9828 for ModelScopeT2V (arXiv 2411.13503, Table II), so
          the quoted values may not be comparable with yours.
      VBench motion smoothness: {values: [0.9619, 0.9638, 0.9609]}
