"""Runs the tests of Kubernetes, etcd and aetcd against raftkv, with etcd as the control: ``make conformance``.

``suites.py`` fetches and builds the suites with our Go adapters, which ask ``launcher.py`` for each server.
``differences.yaml`` lists the tests that etcd passes and raftkv does not.
"""
