# gpu.yaml merges this over the configs of both specialists.
student: {path: Qwen/Qwen3-4B-Instruct-2507}
device: auto
precision: bf16
optimizer: {lr: 3.0e-5}
parallel: {dp: null}
