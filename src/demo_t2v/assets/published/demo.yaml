# Results from the paper's tables, taken from two independent third-party transcriptions. A value is
# listed only if both transcriptions include it and agree. That excludes UCF-101, EvalCrafter,
# CLIPSIM, FID on WebVid-10M and the rows of other models.
source: "Ruan et al., NeurIPS 2024, arXiv 2410.24219"
benchmarks:
  msr-vtt:
    table: "Table 1, zero-shot text-to-video generation on MSR-VTT"
    unverified:
      FID: "the paper may have used CLIP features, whereas our FID uses InceptionV3."
    models:
      ModelScopeT2V: {FID: 14.89, FVD (I3D): 557}
      DEMO: {FID: 11.77, FVD (I3D): 422}
  webvid-10m:
    table: "Table 3, text-to-video generation on WebVid-10M (validation)"
    models:
      ModelScopeT2V: {FVD (I3D): 508}
      DEMO: {FVD (I3D): 351}
  vbench:
    table: "Table 5, VBench, where the paper has percent of motion dynamics"
    models:
      ModelScopeT2V: {VBench dynamic degree: 0.6250}
      DEMO: {VBench dynamic degree: 0.6890}
