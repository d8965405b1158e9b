"""An hourly job in one worker: ``uvicorn fastapi_job:app --workers 4``."""

from contextlib import asynccontextmanager

from fastapi import FastAPI

from raftkv.client.aio import KVClient


@asynccontextmanager
async def lifespan(app):
    async def send_mail(leadership):
        await client.increment("shop/mails")

    async with KVClient.from_env() as client, client.election("shop/mailer").every(3600, send_mail):
        yield


app = FastAPI(lifespan=lifespan)
