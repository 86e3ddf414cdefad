package jobspec

import (
	"fmt"
	"strings"
	"testing"
)

// routeExamples are scripts for eight nodes. They give each image with its nodes (0 is all) and route, and a part of the notes.
var routeExamples = []struct{ script, want, note string }{
	{"test -f a.sif || singularity build a.sif docker://a\nsrun singularity run $PWD/a.sif", "a 0 converted", "assumed to happen"},
	{"srun apptainer pull /tmp/a.sif docker://a\nsrun apptainer run /tmp/a.sif", "a 0", ""},
	{"apptainer exec docker://a true\nsrun apptainer run docker://a", "a 0 converted", "on the shared file system"},
	{"srun apptainer run docker://a", "a 0", "every node pulls"},
	{"apptainer pull a.sif docker://a\nmv a.sif $S/\nsrun $(which apptainer) run $S/a.sif", "a 0 converted", ""},
	{"apptainer pull docker://o/a\nsrun apptainer run /home/me/a_latest.sif", "o/a 0 converted", "the file of that name"},
	{"apptainer pull a.sif docker://a", "a 1 converted", "no command is seen to start it"},
	{"enroot import docker://r.io#a", "r.io/a 1 converted", "no command is seen to start it"},
	{"skopeo copy docker://a oci-archive:a.tar:1\napptainer build a.sif oci-archive://a.tar\nsrun apptainer run a.sif", "a 0 converted", "skopeo's copy"},
	{"muster pull -F a:1 b.sif\nsrun apptainer run b.sif", "a:1 0 converted", ""},
	{"muster -q pull b.sif --force docker://a:1\nsrun muster run b.sif", "a:1 0 converted", ""},
	{"muster pull r.io/a:1 --platform linux/arm64\nsrun --image=./a_1.sif x", "r.io/a:1 0 converted", ""},
	{"srun muster mount --raw a:1 /tmp/root\nsrun apptainer run /tmp/root", "a:1 0", ""},
	{"srun muster mount --squashfs a:1 /tmp/f\nsrun apptainer run /tmp/f/image.sqsh", "a:1 0", ""},
	{"muster mount /model $(mktemp -d)\nsrun apptainer run $(cat name)", "$? 0 file, /model 1 file", "could not be determined"},
	{"muster pull httpd:2\nsrun apptainer run httpd_2.sif", "httpd:2 0 converted", ""},
	{"apptainer run a.sif\nfor f in *; do echo \"apptainer run a.sif $f\" >>tasks; done", "a.sif 1 file", "written to a file"},
	{"for f in *; do echo apptainer run a.img $f; done | parallel", "", "or a pipe"},
	{"echo apptainer run a.sif x\napptainer run a.sif", "a.sif 1 file", ""},
	{"java -jar /x/cromwell-45.jar run a.wdl", "", "Cromwell"},
	{"declare -A M=([/data/in]=/in)\nM[/b]=${M[/data/in]}\n. /etc/profile\nsrun apptainer run a.sif", "a.sif 0 file", ""},
	{"for h in $(scontrol show hostnames); do ssh $h \"cd /i; apptainer run a.sif x\" & done", "/i/a.sif 0 file", "ssh is assumed"},
	{"parallel \"srun -N1 apptainer run a.sif {}\" ::: *", "a.sif 0 file", "all nodes"},
	{"nohup ssh $h \"apptainer run a.sif x\" &", "a.sif 0 file", "ssh is assumed"},
	{"#SBATCH --ntasks-per-node=4\nsrun apptainer run docker://a", "a 0 ×4", "every node pulls"},
	{"#SBATCH -n 32\nsrun -N2 apptainer run docker://a", "a 2 ×4", "every node pulls"},
	{"srun apptainer run docker://a\nsrun -n32 apptainer run docker://a", "a 0", "every node pulls"},
	{"apptainer run docker://a\nsrun -n32 apptainer run docker://a", "a 0 converted", "on the shared file system"},
	{"export APPTAINER_CACHEDIR=/tmp/c\nsrun -N2 -n64 apptainer run docker://a\nsrun apptainer run docker://a", "a 0", "own disk"},
	{"srun -n8 apptainer run docker://a\nsrun -n32 apptainer run docker://a", "a 0", "every node pulls"},
	{"for n in 2 8; do srun -N$n apptainer run docker://a; done", "a 0", "the image of an earlier step"},
	{"skopeo copy docker://a docker-archive:a.tar\nsrun apptainer run docker-archive:a.tar", "a 0 converted whole", "converts the archive"},
	{"#SBATCH --ntasks-per-gpu=1 --gpus-per-node=8\nsrun apptainer run docker://a", "a 0", "each of a node's tasks"},
	{"#SBATCH hetjob\n#SBATCH -N2 --ntasks-per-node=3\nsrun --het-group=1 apptainer run docker://a", "a 2 ×3", "every node pulls"},
	{"#SBATCH hetjob\n#SBATCH -N2 -n6\nsrun --het-group=0,1 apptainer run docker://a", "a 0", "each of a node's tasks"},
	{"#SBATCH hetjob\n#SBATCH -N2\nsrun --container-image=a x : --container-image=b y", "a 8, b 2", ""},
	{"#SBATCH hetjob\n#SBATCH -N2\nsrun --container-image=a x : -N1 --container-image=b y", "a 8, b 1", ""},
	{"#SBATCH hetjob\n#SBATCH -N2\nsrun --image=a x : y", "a 0", ""},
	{"N=1\nwhile [ $N -le 8 ]; do srun -N$N --image=a x; N=$((N*2)); done", "a 0", "only known when the script runs"},
	{"srun ch-run -w --bind /a:/b --set-env /x/a.sqfs -- b.sif", "/x/a.sqfs 0 file", ""},
	{"srun -N2 ch-run --join -c /tmp /usr -- x", "/usr 2 file", ""},
	{"mpirun ch-run a.sqfs -- x --host db", "a.sqfs 0 file", ""},
	{"docker pull a\nch-convert a a.sqfs\nsrun ch-run a.sqfs -- x", "a 1", "ch-run starts are not counted"},
	{"srun ch-run /tmp/$SLURM_JOB_ID/a.sqfs -- x", "", "ch-run starts are not counted"},
	{"O=--nv; if x; then O=\"$O a.sif\"; else O=\"$O b.sif\"; fi\nsrun apptainer exec $O x", "a.sif 0 file", "$O is assumed to happen"},
	{"O=-l; x && O=\"$O --test-only\"\nsrun $O --image=a x", "", "$O is assumed to happen"},
	{"D=/home/u/images/a/\nch-run $D -- x", "/home/u/images/a/ 1 file", "assumed to be a directory on the shared"},
	{"tar xf a.tar -C /tmp\nsrun ch-run /tmp/a -- x", "", "ch-run starts are not counted"},
	{"srun ch-run stored -- x", "", "ch-run starts are not counted"},
	{"srun ch-tar2dir a.tar.gz /tmp\nsrun ch-run /tmp/a -- x", "", "ch-tar2dir"},
	{"M=\"\"\nfor p in /a \"$B\"; do [ -d $p ] && M=\"$M -v $p:$p\"; done\nsrun podman-hpc run $M a x", "a 0 prepared", ""},
	{"O=-l; [ -n \"$DEBUG\" ] && O=\"$O -N2\"\nsrun $O --image=a x", "a 2", "$O is assumed to happen"},
	{"srun ./start.py singularity /x/a.sif --auto", "/x/a.sif 0 file", "assumed to start it"},
	{"srun -N1 ./start.py /x/a.sif\nsrun -N2 ./start.py /x/a.sif", "/x/a.sif 2 file", "assumed to start it"},
	{"srun unsquashfs a.sif", "", "that is not counted"},
	{"srun cotainr build a.sif", "", "cotainr"},
	{"python tool.py --env singularity --mounts-json x\nsrun --image=a x", "a 0", ""},
	{"srun --test-only --image=b x\nsrun --image=a x", "a 0", ""},
	{"srun -N2 --image=a x\nsrun -N2 -r2 --image=a x", "a 4", "nodes of its own"},
	{"srun -N2 --image=a x\nsrun -N2 -r0 --image=a x", "a 2", "nodes of its own"},
	{"f() { srun --image=a x; return; srun --image=b x; }\nf\nsrun -N2 --image=c x", "a 0, c 2", ""},
	{"f() { srun --image=a x; exit; }\nf\nsrun --image=b x", "a 0", ""},
	{"exec >log\nexec srun --image=a x\nsrun --image=b x", "a 0", ""},
	{"(exit)\ntrue | exit\nbash -c 'exec true'\nx || exit\nwhile x; do exit; done\nsrun --image=a x", "a 0", ""},
	{"for i in a b; do srun --image=$i x; break; done\nsrun -N2 --image=c x", "a 0, c 2", ""},
	{"for i in a b; do srun --image=$i x; continue; srun --image=c x; done", "a 0, b 0", ""},
	{"for i in a b; do [ $i = b ] && continue; srun --image=$i x; done", "a 0, b 0", "skip nothing"},
	{"if x; then N=2; fi\nsrun -N${N:-8} --image=a x", "a 2", "$N is assumed to happen"},
	{"O=-l; [ -n \"$DEBUG\" ] && O+=' -N2'\nsrun $O --image=a x", "a 2", "$O is assumed to happen"},
	{"[ -d /d ] && O='--chdir=/d'\nsrun $O --image=a x", "a 0", ""},
	{"I=(a b)\nsrun --image=$I x", "a 0", ""},
	{"srun -N4 -n2 --image=a x", "a 2", ""},
	{"need() { command -v $1 && return; exit 1; }\nneed srun\nsrun --image=a x\nexit\nsrun --image=b x", "a 0", ""},
	{"try() { for i in 1 2; do x && return; done; exit 1; }\ntry\nsrun --image=a x", "a 0", ""},
	{"for f in x y; do [ -e $f ] && continue; exit 1; done\nsrun --image=a x\nexit $(cat status)\nsrun --image=b x", "a 0", ""},
	{"while x; do y && break; done\nsrun --image=a x\nexit\nsrun --image=b x", "a 0", ""},
	{"srun --image=a x\nexec srun bash <<E\napptainer run b.sif\nE", "a 0", "here-document"},
	{"C='srun --image=a x '\nfor f in *.dat; do C+=\"$f \"; done\n$C", "a 0", ""},
	{"O='--image=a --export=A'\nfor f in *; do O=\"$O,$f\"; done\nsrun $O x", "a 0", ""},
	{"srun -N2 --image=a x | srun -N3 --image=a y\nsrun -N1 --image=a z", "a 5", ""},
	{"for i in 1 2 3; do srun -N1 --image=a x | srun -N1 --image=a y; done", "a 2", ""},
	{"srun -N4 --image=a s &\nsrun -N1 x | srun -N1 y\nsrun -N3 --image=a z", "a 7", "nodes of its own"},
	{"for h in n1 n2 n3; do ssh $h apptainer run docker://a & done", "a 0", "all nodes"},
	{"w() { apptainer run docker://a 1; apptainer run docker://a 2; }\nfor g in 0 1 2; do w & done", "a 1 converted ×3", ""},
	{"for i in {1..40}; do while [ $(jobs -r | wc -l) -ge 4 ]; do sleep 1; done; apptainer run docker://a $i & done", "a 1 converted", "each of a node's tasks"},
	{"for i in {1..40}; do while (( $(jobs -r | wc -l) >= 4 )); do wait -n; done; apptainer run docker://a $i & done", "a 1 converted", "assumed to wait"},
	{"for i in 1 2 3; do (sleep 1; apptainer run docker://a) & done", "a 1 converted ×3", ""},
	{"for i in 1 2 3; do ([ -f out$i ] || apptainer run docker://a) & done", "a 1 converted ×3", "start is assumed to happen"},
	{"for i in 1 2 3; do apptainer run docker://a & done; sleep 30; apptainer run docker://a &", "a 1 converted ×3", "not all of these pulls"},
	{"#SBATCH -N1\nfor g in 0 1 2 3; do setsid bash -c 'apptainer run docker://a &'; done", "a 0 converted ×4", ""},
	{"if x; then apptainer run docker://a 1 & else apptainer run docker://a 2 & fi", "a 1 converted", "each of a node's tasks"},
	{"for i in {1..40}; do apptainer run docker://a $i & (( i % 4 )) || wait; done", "a 1 converted", "assumed to wait"},
	{"#SBATCH -N1\nfor g in 0 1 2 3; do nsys profile apptainer run docker://a & done", "a 0 converted ×4", ""},
	{"for h in n1 n2 n3; do ssh $h 'nohup apptainer run docker://a >log 2>&1 &'; done", "a 0", "all nodes"},
	{"srun -N1 apptainer run docker://a x | srun -N1 apptainer run docker://a y", "a 2", "every node pulls"},
	{"srun -N2 --image=a x | tee log\nsrun -N3 --image=a y", "a 3", ""},
	{"apptainer pull --disable-cache a.sif docker://a\nsrun apptainer run docker://a", "a 0", "every node pulls"},
	{"apptainer pull a.sif docker://a\napptainer cache clean -f\nsrun apptainer run docker://a", "a 0", "every node pulls"},
	{"srun bash -c 'for g in 0 1 2 3; do apptainer run docker://a & done; wait'", "a 0 ×4", "every node pulls"},
	{"srun bash -c 'apptainer run docker://a; apptainer run docker://a & apptainer run docker://a &'", "a 0", "every node pulls"},
	{"srun bash -c 'for g in $(seq 4); do apptainer run docker://a & done'", "a 0", "each of a node's tasks"},
	{"srun torchrun --nproc-per-node 8 --no-python apptainer run docker://a", "a 0", "each of a node's tasks"},
	{"I=b\neval I=a\nsrun --image=$I x", "a 0", ""},
	{"#SBATCH hetjob\n#SBATCH -N2\nsrun --het-group=1 -N1-4 --image=a x", "a 2", ""},
	{"srun -N2 --container-image=a x : -N3 --container-image=a y : -N1 --container-image=b z", "a 5, b 1", "Pyxis unpacks"},
	{"#SBATCH hetjob\n#SBATCH -N2\nsrun podman run a x : podman run b y", "a 8, b 2", ""},
	{"#SBATCH hetjob\n#SBATCH -N2\nsrun echo : --container-image=b y", "b 2", ""},
	{"#SBATCH hetjob\n#SBATCH -N2\nsrun -N1 apptainer run docker://a x : apptainer run docker://a y", "a 3", "every node pulls"},
	{"#SBATCH hetjob\n#SBATCH -N2\nsrun --image=a x : --image=a y", "a 0", ""},
	{"#SBATCH hetjob\n#SBATCH -N2\nsrun --image=a x", "a 8", ""},
	{"#SBATCH hetjob\n#SBATCH -N2\n#SBATCH hetjob\n#SBATCH -N3\nsrun --het-group=1-2 --image=a x", "a 5", ""},
	{"#SBATCH hetjob\n#SBATCH -N2\nsrun --het-group=$G --image=a x", "a 0", "all components"},
	{"#SBATCH --ntasks-per-node=4\nsrun --ntasks-per-core=1 apptainer run docker://a", "a 0 ×4", "every node pulls"},
	{"srun -N2 -n64 apptainer run docker://a &\nsrun -N6 -n6 apptainer run docker://a &", "a 0 ×32", "every node pulls"},
	{"srun -N1 -n4 apptainer run docker://a", "a 1 converted ×4", ""},
	{"mpirun -np 16 --map-by node apptainer run docker://a", "a 0 ×2", "every node pulls"},
	{"mpirun -np 16 apptainer run docker://a", "a 0", "each of a node's tasks"},
	{"flux run -N4 --tasks-per-node=8 apptainer run docker://a", "a 4 ×8", "every node pulls"},
	{"flux run -N4 --tasks-per-core=1 apptainer run docker://a", "a 4", "each of a node's tasks"},
	{"srun -n16 apptainer pull /tmp/a.sif docker://a\nsrun apptainer run /tmp/a.sif", "a 0 ×2", ""},
	{"#SBATCH --ntasks-per-node=4\nsrun -n8 apptainer pull /tmp/a.sif docker://a\nsrun apptainer run /tmp/a.sif", "a 0", ""},
	{"clush -w n[1-8] \"enroot import -o /raid/a.sqsh docker://a\"\nsrun --container-image=/raid/a.sqsh x", "a 0", "clush is assumed"},
	{"#SBATCH --image=a\nsrun -n2 shifter x", "a 0 prepared", "on all nodes, although"},
	{"#SBATCH -N1\nfor i in 1 2 3; do srun -n1 apptainer run docker://a & done", "a 0 converted", "not all of these pulls"},
	{"#SBATCH -N1\nfor i in 1 2 3; do srun -n1 apptainer run docker://a & wait; done", "a 0 converted", ""},
	{"#SBATCH -N1\napptainer pull docker://a\nfor i in 1 2 3; do srun -n1 apptainer run docker://a & done", "a 0 converted", ""},
	{"#SBATCH -N1\nsrun -n1 bash -c 'apptainer run docker://a; apptainer run docker://a' &", "a 0 converted", ""},
	{"for i in {1..9}; do srun -N1 -n1 apptainer run docker://a & done", "a 0", "not all of these pulls"},
	{"flux submit --cc=1-9 apptainer run docker://a", "a 0", "not all of these pulls"},
	{"#SBATCH -N1\nfor i in 1 2 3; do apptainer run docker://a & srun bash -c 'a & b & wait'; done", "a 0 converted ×3", ""},
	{"#SBATCH -N1\nsrun bash -c 'apptainer run docker://a & wait; apptainer run docker://a & wait'", "a 0 converted", ""},
	{"#SBATCH -N1\nfor i in 1 2 3; do srun -n1 bash -c 'apptainer run docker://a & wait' & done", "a 0 converted", "not all of these pulls"},
	{"#SBATCH -N1\nsrun -n1 apptainer run docker://a server &\nsrun -n1 apptainer run docker://a client", "a 0 converted", "not all of these pulls"},
	{"#SBATCH hetjob\n#SBATCH -N1 -n4\nsrun apptainer run docker://a x : apptainer run docker://a y", "a 0 ×4", "every node pulls"},
	{"srun -N1 -n1 apptainer run docker://a x | srun -N1 -n4 apptainer run docker://a y", "a 2 ×4", "every node pulls"},
	{"srun apptainer run docker://a\nsrun -N1 -n1 apptainer run docker://a x : -N1 -n4 apptainer run docker://a y", "a 0", "every node pulls"},
	{"flux run apptainer run docker://a", "a 1 converted", ""},
	{"for i in 1 2 3; do flux submit -o muster.image=a x $i; done", "a 3", ""},
	{"flux run -n $TASKS -o muster.image=a x", "a 0", "number of tasks"},
	{"if x; then podman-hpc pull a; fi\nsrun podman-hpc run a", "a 0 converted", "pull is assumed to happen"},
	{"[ -f /tmp/a.sif ] || cp a.sif /tmp\napptainer run /tmp/a.sif", "a.sif 1 file whole", "copy is assumed to happen"},
	{"enroot list | grep -q a || enroot create a.sqsh\nenroot start a", "a.sqsh 1 file whole", "container is assumed to happen"},
	{"#SBATCH -N8-8\nsrun --image=a x", "a 0", ""},
	{"flux run -N4 -n16 apptainer run docker://a", "a 4 ×4", "every node pulls"},
	{"muster stage a:1 --hosts n[1-8]\nsrun --image=b x", "b 0", "'muster stage'"},
	{"export PYXIS_CONTAINER_IMAGE=a\nsrun -N2 x\nsrun -N1 --container-image=b x\nunset PYXIS_CONTAINER_IMAGE\nsrun x", "a 2, b 1", ""},
	{"PYXIS_CONTAINER_IMAGE=a srun -N2 x\nsrun x", "a 2", ""},
	{"I=a.sif bash -c 'srun apptainer run $I'", "a.sif 0 file", ""},
	{"export TOOL_IMAGE=r.io/a:1\nsrun --image=b x", "b 0", "the image in $TOOL_IMAGE"},
	{"env TOOL_IMAGE=a.sqsh tool\nsrun --image=b x", "b 0", `names "a.sqsh"`},
	{"tool --container r.io:5000/o/a:1\nsrun --image=b x", "b 0", `names "r.io:5000/o/a:1"`},
	{"srun apptainer run --overlay env.sqsh a.sif", "a.sif 0 file", "Overlays"},
	{"srun apptainer run -B env.sqsh:/env:image-src=/ a.sif", "a.sif 0 file", "Overlays"},
	{"#SBATCH --ntasks-per-node=8\nmpirun -np 6 --map-by node apptainer run a.sif", "a.sif 6 file", ""},
	{"srun apptainer run a:1.sif", "a:1.sif 0 file", ""},
	{"srun apptainer run --unsquash a.sif", "a.sif 0 file whole", "unpacks its image again"},
	{"wget http://localhost/a.sif\nsrun apptainer run a.sif", "a.sif 0 file", "by wget is not counted"},
	{"#SBATCH --ntasks-per-node=8\nmpirun -np 6 --map-by ppr:1:node apptainer run a.sif", "a.sif 6 file", ""},
	{"mpirun -np 6 apptainer exec a.sif solve -N 1000", "a.sif 6 file", ""},
	{"mpirun -np 6 -npernode 2 apptainer run a.sif", "a.sif 3 file", "one node after another"},
	{"srun apptainer build --sandbox /tmp/a a.sif\nsrun apptainer run /tmp/a", "a.sif 0 file whole", ""},
	{"export APPTAINER_DISABLE_CACHE=1\napptainer run docker://a\nsrun apptainer run docker://a", "a 0", "pulls its image again"},
	{"x || exit 1\nsrun --image=a x\nexit 0\nsrun --image=b x", "a 0", ""},
	{"#SBATCH --ntasks-per-node=8\nmpirun -np 16 apptainer run a.sif", "a.sif 2 file", "one node after another"},
	{"export SLURM_NTASKS=2\nsrun --image=a x", "a 2", "from $SLURM_NTASKS"},
	{"SLURM_NTASKS=2 srun --image=a x", "a 2", "from $SLURM_NTASKS"},
	{"srun --nodes=2-3 --image=a x\nsrun -n2 -N1-4 --image=b x\nsrun -N2-99 --image=c x", "c 0, a 3, b 2", ""},
	{"export SLURM_NNODES=4 SLURM_JOB_NUM_NODES=4\nsrun --image=a x", "a 4", "from $SLURM_JOB_NUM_NODES"},
	{"f() { srun --image=a x; }", "a 0", "not seen to call"},
	{"srun podman load -i a.tar\nsrun podman run a x", "a 0", "still priced as pulls"},
	{"nvidia-docker run --rm a x\ndocker ps", "a 1", ""},
	{"srun cp -pt /tmp a.sif\nsrun apptainer run /tmp/a.sif", "a.sif 0 file whole", ""},
	{"srun cp --target-directory=/tmp a.sif\nsrun apptainer run /tmp/a.sif", "a.sif 0 file whole", ""},
	{"srun cp -t/mnt a.sif\nsrun apptainer run /mnt/a.sif", "a.sif 0 file whole", ""},
	{"srun rsync -t a.sif /tmp\nsrun apptainer run /tmp/a.sif", "a.sif 0 file whole", ""},
	{"srun cp /project/*.sif /tmp\nsrun apptainer run /tmp/a.sif", "/tmp/a.sif 0 file", "a pattern"},
	{"sbcast -f a.sif /tmp/b.sif\nsrun apptainer run /tmp/b.sif", "a.sif 0 file whole", "reads the file once"},
	{"cp a.sif /tmp\napptainer run /tmp/a.sif", "a.sif 1 file whole", ""},
	{"rsync a.sif /scratch\nsrun apptainer run /scratch/a.sif", "a.sif 0 file", "time to make it"},
	{"apptainer pull a.sif oras://a\nsrun apptainer run a.sif", "oras://a 0 converted", ""},
	{"srun apptainer run $DIR/a.sif", "$DIR/a.sif 0 file", "could not be determined"},
	{"enroot import -o a.sqsh docker://r.io#a\nsrun --container-image=$(realpath a.sqsh) x", "r.io/a 0 converted whole", ""},
	{"enroot import docker://r.io#o/a:1\nsrun enroot create -n c o+a+1.sqsh\nsrun enroot start --rw c", "r.io/o/a:1 0 converted whole", ""},
	{"enroot import -o a.sqsh dockerd://a\nsrun --container-image=./a.sqsh x", "./a.sqsh 0 file whole", "is not counted"},
	{"#SBATCH --image=docker:a:1\nsrun shifter x", "a:1 0 prepared", ""},
	{"srun -N2 shifter -E --image a x", "a 2 prepared", ""},
	{"srun podman-hpc run --rm --gpu a x", "a 0 prepared", ""},
	{"srun docker run -it --gpus all -v /x:/x a x", "a 0", ""},

	{"for i in x {1..2}; do srun --container-image=a x | tee log; done", "a 0 +2", ""},
	{"srun --container-image=a --container-name=c x\nsrun --container-name=c y", "a 0", ""},
	{"while x; do srun --container-image=a x; done", "a 0", "one pass"},
	{"if x; then srun --image=a x; else srun --image=b x; fi", "a 0, b 0", "all branches"},

	{"flux exec -r all apptainer run a.sif", "a.sif 0 file", ""},
	{"flux exec -l -r 0-2,5 apptainer run a.sif", "a.sif 4 file", ""},
	{"flux exec cp a.sif /tmp\nflux run -N8 apptainer run /tmp/a.sif", "a.sif 0 file whole", ""},
	{"flux exec -x 0 apptainer run a.sif", "a.sif 0 file", "leave out no node"},
	{"mpirun -np 1 apptainer run a.sif : -np 511 apptainer run a.sif", "a.sif 0 file", "each program"},
	{"mpirun -np 1 apptainer run a.sif : -x A -np 511 apptainer run a.sif", "a.sif 0 file", "each program"},
	{"mpirun -np 2 apptainer run a.sif cut -d : f", "a.sif 2 file", ""},
	{"srun tar xf a.tar -C /tmp\nsrun apptainer run /tmp/a", "/tmp/a 0 file", "tar unpacks"},
	{"for i in 1 2; do apptainer pull -F a.sif docker://a; done", "a 1 converted", "counted once"},
	{"srun docker run a\nsrun docker rmi a", "a 0", "pulling it again"},
	{"time apptainer run a.sif", "a.sif 1 file", ""},
	{"time mpirun -np 4 apptainer run a.sif", "a.sif 4 file", ""},
	{"pdsh -a apptainer run a.sif", "a.sif 0 file", "pdsh is assumed"},
	{"for n in $(hosts); do srun -N1 -w $n --image=a x; done", "a 0", "cover all nodes"},
	{"for ((i=0; i<N; i++)); do (srun -n1 --image=a x) & done", "a 0", "cover all nodes"},
	{"for i in 1 2 3; do srun -N2 --image=a x & done", "a 6", "nodes of its own"},
	{"srun -N2 --image=a x &\nsrun -N3 --image=a x\nwait", "a 5", "nodes of its own"},
	{"srun -N2 --image=a x &\nwait\nsrun -N3 --image=a x", "a 3", "nodes of its own"},
	{"for i in 1 2 3; do srun --container-image=a x && break; done", "a 0 +2", "run to its end"},
	{"for i in a b; do srun -N2 --image=$i x; done", "a 2, b 2", ""},
	{"time parallel -j8 srun -N1 -n1 --image=a x ::: 1 2", "a 0", "cover all nodes"},
	{"seq 8 | xargs -P8 -I{} srun -N1 -n1 --image=a x", "a 0", "cover all nodes"},
	{"srun -n4 --ntasks-per-node=4 --image=a x", "a 4", ""},
	{"srun -w n2,n3 --image=a x", "a 0", ""},
	{"srun -N1 --image=a x\nsrun -N2 --exclude=$(hostname) --image=a x", "a 3", "nodes of its own"},
	{"srun -N1 -w n1 --image=a x\nsrun -N2 -x n1 --image=a x", "a 3", "nodes of its own"},
	{"srun -N1 -w n1 --image=a x\nsrun -n2 -x n1 --image=a x", "a 3", "nodes of its own"},
	{"srun -x bad --container-image=a x\nsrun -x bad --container-image=a y", "a 0 +1", ""},
	{"while read f; do srun -N1 -x bad --image=a x; done", "a 1", ""},
	{"seq 8 | xargs -I{} srun -N1 -n1 --image=a x", "a 1", ""},
	{"srun sh -c 'if x; then docker run a; fi'", "a 0", "hold on all nodes"},
	{"srun -N $N --image=a x", "a 0", "all are assumed"},
	{"f() { n=$1; shift; srun -N$n apptainer run \"$@\"; }\nf 2 a.sif x\nf $SLURM_NNODES b.sif", "b.sif 0 file, a.sif 2 file", ""},
	{"f() { apptainer run a.sif; }\nsrun bash -c f", "a.sif 0 file", "the function"},
	{"f() { f; f; f; f; f; f; f; f; }\nf", "", ""},
	{"I=a\nf() { local I=b; srun -N1 --image=$I x; }\nf\nsrun --image=$I x", "a 0, b 1", ""},
	{"I=a\nf() { declare I; I=$1; srun -N1 --image=$I x; }\nf b\nsrun --image=$I x", "a 0, b 1", ""},
	{"I=a\nf() { declare -g I=b; }\nf\nsrun --image=$I x", "b 0", ""},
	{"g() { srun --image=$I x; }\nf() { local I=b; g; }\nI=a\nf", "b 0", ""},
	{"mpirun --host n1:4,n2,n1 apptainer run a.sif -H x", "a.sif 2 file", ""},
	{"mpiexec -hosts $H apptainer run a.sif", "a.sif 0 file", "hosts of mpiexec"},
	{"srun --multi-prog p.conf", "", "--multi-prog"},
	{"srun --container-image=a x\nfor n in 1 2; do srun -w n$n -N1 --container-image=a x & done", "a 0", "side by side"},
	{"srun -w n1 -N1 --container-image=a x &\nwait\nsrun --container-image=a x", "a 0", "side by side"},
	{"export APPTAINER_CACHEDIR=/tmp/$USER\napptainer run docker://a\nsrun apptainer run docker://a", "a 0", "own disk"},
	{"srun --environment=torch x", "", "--environment=torch"},
}

func TestRoutes(t *testing.T) {
	for _, e := range routeExamples {
		j, err := parse(eight+e.script, onlyPWD)
		if err != nil {
			t.Fatalf("%s: %v", e.script, err)
		}
		var images []string
		for _, i := range j.Uses() {
			text := strings.TrimSpace(fmt.Sprintln(i.Ref, i.Nodes, i.Route))
			if i.ReadWhole {
				text += " whole"
			}
			if i.Repeats > 0 {
				text += fmt.Sprint(" +", i.Repeats)
			}
			if i.PullsPerNode > 0 {
				text += fmt.Sprint(" ×", i.PullsPerNode)
			}
			images = append(images, text)
		}
		got, notes := strings.Join(images, ", "), strings.Join(j.Notes, " ")
		if got != e.want || !strings.Contains(notes, e.note) || (notes == "") != (e.note == "") {
			t.Errorf("%s\ngives %q and %q; want %q and %q", e.script, got, notes, e.want, e.note)
		}
	}
}

func TestTasksOfAFluxInstanceWithoutDirectives(t *testing.T) {
	for tasks, want := range map[string]int{"-n1": 0, "-N4 -n4": 0, "-N4 -n8": 2} {
		j, err := parse(bash+"flux alloc -N4 flux run "+tasks+" apptainer run docker://a", onlyPWD)
		if err != nil || j.Images[0].PullsPerNode != want || strings.Contains(fmt.Sprint(j.Notes), "tasks") {
			t.Errorf("%s: %+v, %v", tasks, j, err)
		}
	}
}

func TestAssumeNodes(t *testing.T) {
	for directive, want := range map[string]int{"-t 5": 1, "-n 4": 1, "-n 32 -c 8": 4, "-n 2 -c 128": 2, "-n 3 -c 40": 3, "-n 102 -c 10": 17} {
		j, err := parse(bash+"#SBATCH "+directive+"\nsrun --image=a x", onlyPWD)
		if err != nil {
			t.Fatal(err)
		}
		j.AssumeNodes()
		if j.Nodes != want || len(j.Notes) != 1 {
			t.Errorf("%s: %+v", directive, j)
		}
	}
}

func TestWholeReadsOnOneNode(t *testing.T) {
	for _, directive := range []string{"-t 5", "-N 1"} {
		for script, want := range map[string]bool{"cp a.sif /tmp\nsrun apptainer run /tmp/a.sif": true, "srun enroot import docker://a": false} {
			j, err := parse(bash+"#SBATCH "+directive+"\n"+script, onlyPWD)
			if err != nil || j.Images[0].ReadWhole != want {
				t.Errorf("%s: %+v, %v", script, j, err)
			}
		}
	}
}

func TestApptainerConvertsOnEachNode(t *testing.T) {
	for script, want := range map[string]bool{"srun apptainer run docker://a": true, "srun apptainer pull docker://a": true, "srun docker run a": false} {
		j, err := parse(eight+script, onlyPWD)
		if err != nil || j.Uses()[0].IsCompressed() != want {
			t.Errorf("%s: %+v, %v", script, j, err)
		}
	}
}

// A task farm asks for tasks and not for nodes. Its steps run on all the nodes that it gets.
func TestStepsArePlacedOnAssumedNodes(t *testing.T) {
	for _, steps := range []string{
		"for s in *.fq; do srun -N1 -n1 --exclusive --image=a run $s & done; wait",
		"while read s; do srun -n1 --image=a run $s & done < samples; wait",
	} {
		j, err := parse("#!/bin/bash\n#SBATCH -n 512 -c 64\n"+steps+"\n", func(string) string { return "" })
		if err != nil {
			t.Fatal(err)
		}
		j.AssumeNodes()
		if j.Nodes != 512 || len(j.Images) != 1 || j.Images[0].Nodes != 0 || !strings.Contains(strings.Join(j.Notes, " "), "cover all nodes") {
			t.Errorf("%s: %+v", steps, j)
		}
	}
}
