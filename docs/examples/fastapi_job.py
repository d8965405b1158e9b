"""A job in one of all workers: ``uvicorn fastapi_job:app --workers 4``."""

import asyncio
from contextlib import asynccontextmanager

from fastapi import FastAPI

from raftkv.client.aio import KVClient


@asynccontextmanager
async def lifespan(app):
    async def send_mail(leadership):
        while True:
            await client.increment("shop/mails", lock=leadership)
            await asyncio.sleep(1)

    async with KVClient.from_env() as client, client.election("shop/mailer").run(send_mail):
        yield


app = FastAPI(lifespan=lifespan)
