apiVersion: v2
name: hansa
description: A hub or a node of a Hansa federation
type: application
version: 0.9.0
appVersion: "0.9.0"
