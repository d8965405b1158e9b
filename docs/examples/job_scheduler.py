"""Several schedulers, of which one runs the jobs. After a failure a job may run again, but has only one result."""

from contextlib import suppress

from raftkv.client import Compacted, Compare, Delete, Put, RequestTimeout


async def schedule(client, name, run_job):
    """Run the jobs below ``shop/jobs/`` whenever this program is the leader."""

    async def lead(leadership):
        while True:
            job = await next_job(client)
            try:
                result = await run_job(job.text)
            except RequestTimeout:
                raise  # an outage: the job runs again
            except Exception as error:  # raised, it would end one scheduler after the other
                result = f"failed: {error!r}"
            await client.transaction(
                compare=[Compare(job.key, "mod_revision", "=", job.mod_revision)],  # unless it was replaced
                success=[Delete(job.key), Put(job.key.replace("/jobs/", "/results/", 1), result)],
                lock=leadership,
            )

    await client.election("shop/scheduler").lead(lead, name)


async def next_job(client):
    """Wait until there is a job, and return the first one."""
    while not (page := await client.page(prefix="shop/jobs/", limit=1)).records:
        with suppress(Compacted):
            async with client.watch(prefix="shop/jobs/", from_revision=page.revision + 1) as changes:
                await changes.next_batch()
    return page.records[0]
