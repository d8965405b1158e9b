"""Decides where a call goes and as whom, and whether it is repeated. It sends no call itself.

``route`` has the addresses, ``policy`` the time limits and pauses, and ``retry`` the attempts of one call.
"""
