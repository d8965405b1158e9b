"""Settings with a model of pydantic: ``uvicorn fastapi_settings:app``."""

from contextlib import asynccontextmanager

from fastapi import FastAPI
from pydantic import BaseModel, Field

from raftkv.client.aio import KVClient


class Settings(BaseModel, frozen=True):
    page_size: int = Field(default=20, ge=1, le=500)


@asynccontextmanager
async def lifespan(app):
    async with KVClient.from_env() as client, client.settings("shop/settings/", Settings) as app.state.settings:
        yield


app = FastAPI(lifespan=lifespan)


@app.get("/page-size")
async def page_size():
    return app.state.settings.current.page_size
