apiVersion: v2
name: peregrine
description: Three replicas of a RocketMQ-compatible broker behind one Service
type: application
version: 0.7.0
kubeVersion: ">=1.21.0-0"
