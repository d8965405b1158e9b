"""Carries out one call: admits it, sends its attempts over HTTP, and waits between them.

It starts in ``call_runner``. Everything here waits through a :class:`~raftkv.client.sending.runtime.Runtime`, which
each flavour implements. ``routing`` decides where an attempt goes, and whether another one follows.
"""
