-- The partition no-requeue stands for a site whose submit filter forbids requeueing.
function slurm_job_submit(job, partitions, uid)
    if job.partition == "no-requeue" then
        if job.requeue == 1 then
            slurm.log_user("This partition does not allow --requeue.")
            return slurm.ERROR
        end
        job.requeue = 0
    end
    return slurm.SUCCESS
end

function slurm_job_modify(changes, job, partitions, uid)
    return slurm.SUCCESS
end
