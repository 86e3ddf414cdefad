apiVersion: v2
name: muster
description: Lazy container starts and peer-to-peer image pulls for containerd
version: 0.5.0
kubeVersion: ">=1.24.0-0"
home: https://github.com/muster-hpc/muster
