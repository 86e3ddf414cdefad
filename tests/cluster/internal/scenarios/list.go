package scenarios

// A scenario is a batch job, in Slurm's syntax. $ONE and $TWO are images, whose file /which has their name. The program
// ./where prints that name or "host". The directories model and run/model have a file w with the text "job" and "step".
type scenario struct {
	name    string
	options string // of the batch job
	script  string // all of its commands must succeed
	// want has the lines of the output, separated by commas. Equal lines in a row, such as those of a step's tasks, count once.
	want string
	// needsTwoNodes is set if the scenario makes no sense on one node.
	needsTwoNodes bool
}

var list = []scenario{
	{
		name: "steps inherit the image or choose another", options: "-N2 --image=$ONE",
		script: `./where; cat $MUSTER_ROOTFS/which
			srun -N2 --image=$TWO ./where; srun -N2 ./where; srun -N2 --image=none ./where`,
		want: "host,one,two,one,host",
	},
	{
		name: "a step without its image fails alone", options: "-N1",
		script: `srun --image=$ONE-missing ./where || echo missing
			srun --image-bind=/usr ./where || echo invalid
			srun --image=$ONE ./where`,
		want: "missing,invalid,one",
	},
	{
		name: "a step writes to its image only on request", options: "-N1 --image=$ONE",
		script: `srun sh -c 'echo >/package' 2>&1 | grep -o Read-only
			{ srun sh -c 'echo >result'; srun --image-writable sh -c 'echo >/package'; srun --image-name=c sh -c 'echo >/package'; } >quiet 2>&1
			sed '/^srun: .*[Ss]tep creat/d' quiet`,
		want: "Read-only",
	},
	{
		name: "a step obeys or refuses the variables of Apptainer", options: "-N1 --image=$ONE",
		script: `APPTAINER_BIND=model:/m APPTAINERENV_X=set srun sh -c 'cat /m/w; echo $X'
			APPTAINER_CONTAINALL=1 srun ./where 2>&1 | grep -o APPTAINER_CONTAINALL`,
		want: "job,set,APPTAINER_CONTAINALL",
	},
	{
		name: "binds accumulate", options: "-N1 --image=$ONE --image-bind=model:/a:ro",
		script: `srun --image-bind=run/model:/b sh -c 'cat /a/w /b/w; echo >/a/w || echo read-only'`,
		want:   "job,step,read-only",
	},
	{
		name: "the job's mounts do not follow cd, and a step can replace them", options: "-N1 --image=$ONE --image-mount=./model:/m",
		script: `cd run; srun --image-mount=./model:/own cat /m/w /own/w
			echo mount $(srun --image-mount=./model:/m cat /m/w); echo bind $(srun --image-bind=./model:/m cat /m/w)`,
		want: "job,step,mount step,bind step",
	},
	{
		name: "each step lists its own mount again", options: "-N1",
		script: `for w in old new; do echo $w >model/w; srun --image=$ONE --image-mount=./model:/m cat /m/w; done`,
		want:   "old,new",
	},
	{
		name: "each step lists the job's mount again", options: "-N1 --image=$ONE --image-mount=./model:/m",
		script: `for w in old new; do echo $w >model/w; srun cat /m/w; done`,
		want:   "old,new",
	},
	{
		name: "a step says that it replaces the job's saved container", options: "-N1 --image=$ONE --image-save=saved.sqsh",
		script: `srun ./where; srun ./where 2>&1 | grep -o 'replacing whatever'`,
		want:   "one,replacing whatever",
	},
	{
		name: "a step says that another node's container is replaced", needsTwoNodes: true,
		options: "-N2 --image=$ONE --image-name=c --image-save=saved.sqsh",
		script:  `srun -N1 -wh1 ./where; srun -N1 -wh2 ./where 2>&1 | grep -o 'replacing whatever'`,
		want:    "one,replacing whatever",
	},
	{
		name: "the nodes of a step save to one path", options: "-N2 --image=$ONE", needsTwoNodes: true,
		script: `srun -N2 --image-save=saved.sqsh ./where 2>said; grep -c 'has replaced' said; srun -N2 --image=./saved.sqsh ./where`,
		want:   "one,1,one",
	},
	{
		name: "a step warns if it replaces a file that is not its image", options: "-N1 --image=$ONE",
		script: `save() { srun --image=$1 --image-save=saved.sqsh sh -c true 2>said; grep -c 'has replaced' said || true; }
			save $ONE; save $TWO; save ./saved.sqsh; srun --image=./saved.sqsh ./where`,
		want: "0,1,0,two",
	},
	{
		name: "a named container replaces only its own save without a warning", options: "-N1 --image=$ONE",
		script: `save() { srun --image=$1 --image-name=$2 --image-save=saved.sqsh sh -c true 2>said; grep -c 'has replaced' said || true; }
			echo $(for name in a a b a; do save $ONE $name; done)
			echo $(for name in c d c; do save ./saved.sqsh $name; done)`,
		want: "0 0 1 1,0 0 1",
	},
	{
		name: "a step on the host says that it saves nothing", options: "-N1 --image=$ONE --image-save=job.sqsh",
		script: `srun --image=none --image-save=saved.sqsh ./where 2>said; grep -c 'nothing is saved' said
			srun --image=none ./where 2>&1`,
		want: "host,1,host",
	},
	{
		name: "a named container in a job without an image", options: "-N2",
		script: `srun -N2 --image=$ONE --image-name=c sh -c 'echo kept >/which'
			srun -N2 --image-name=c ./where; srun -N2 --image=$ONE ./where
			srun -N2 --image=$TWO --image-name=c ./where || echo refused`,
		want: "kept,one,refused",
	},
	{
		name: "a saved container is the next step's image", options: "-N1",
		script: `for w in old new; do
				srun --image=$ONE --image-save=saved.sqsh sh -c "echo $w >/which"; srun --image=./saved.sqsh ./where
			done`,
		want: "old,new",
	},
	{
		name: "shared directories with and without an image", options: "-N2",
		script: `export MUSTER_SHARED_DIRS=$PWD/model
			srun -N2 sh -c 'echo $(./where; cat model/w; stat -fc %t model)'
			echo new >model/w
			srun -N2 --image=$ONE sh -c 'echo $(./where; cat model/w; stat -fc %t model)'
			MUSTER_SHARED_DIRS=$PWD/missing srun -N2 ./where`,
		want: "host job 65735546,one new 65735546,host", // the type of FUSE
	},
	{
		name: "a successor inherits the image, and not the job", options: "-N1 --image=$ONE",
		script: `export FIRST=$MUSTER_JOB
			printf '%s\n' '#!/bin/sh' 'exec >>out 2>>err' 'srun ./where' 'sbatch -N1 --image=none ./last >&2' >next
			printf '%s\n' '#!/bin/sh' 'exec >>out 2>>err' 'echo $(srun ./where) $MUSTER_JOB $MUSTER_ROOTFS' >last
			echo '[ "$MUSTER_JOB" != "$FIRST" ] || echo in the first job' >>where
			sbatch -N1 --image-bind=model:/m ./next >&2`,
		want: "one,host",
	},
	{
		name: "the report knows the job of a step", options: "-N2",
		script: `srun -N2 --image=$TWO ./where; $MUSTER report $SLURM_JOB_ID | grep -o 'two:latest was mounted'`,
		want:   "two,two:latest was mounted",
	},
	{
		name: "a step has one version of a tag", options: "-N2", needsTwoNodes: true,
		script: `srun -N1 -wh1 --image=$MOVING --image-name=c ./where
			touch move; while [ -e move ]; do sleep 0.2; done
			echo $(srun -N2 --image=$MOVING ./where); srun -N1 -wh1 --image=$MOVING sh -c 'echo then $(./where)'
			srun -N2 --image=$MOVING --image-name=c ./where 2>&1 | grep -o 'an earlier version'`,
		want: "old,new new,then new,an earlier version",
	},
}
