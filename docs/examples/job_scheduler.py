"""Several schedulers, of which one runs the jobs. After a failure a job may run again, but has only one result."""

from raftkv.client import Delete, Put


async def schedule(client, name, run_job):
    """Run the jobs below ``jobs/`` whenever this program is the leader."""

    async def lead(leadership):
        async with client.watch(prefix="jobs/", only="put") as new_jobs:
            while True:
                async for job in client.range(prefix="jobs/"):
                    result = Put(job.key.replace("jobs/", "results/", 1), await run_job(job.text))
                    await client.transaction(success=[Delete(job.key), result], lock=leadership)
                await new_jobs.next_batch()

    await client.election("scheduler").lead(lead, name)
