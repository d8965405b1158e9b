"""Decides where a call goes and as whom, and whether it is repeated. It sends no call itself."""
