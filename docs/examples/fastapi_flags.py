"""A FastAPI application with a local copy of its flags: ``uvicorn fastapi_flags:app``."""

from contextlib import asynccontextmanager

from fastapi import FastAPI

from raftkv.client.aio import KVClient


@asynccontextmanager
async def lifespan(app):
    async with (
        KVClient.from_env() as client,
        client.cache("shop/flags/", start_within=2, fallback={"dark": "off"}) as app.state.flags,
    ):
        yield


app = FastAPI(lifespan=lifespan)


@app.get("/theme")
async def theme():
    return "dark" if app.state.flags.get("dark") == "on" else "light"
