-- Written by 'muster activate', for Lmod. When modules change PATH, this directory comes first in it if it has a real
-- apptainer or singularity, and leaves it otherwise. An LMOD_RC file cannot do that: 'module load' may not read it.
local posix = require("posix")
local links = debug.getinfo(1, "S").source:match("^@(.*)/")
local names = {"apptainer", "singularity"}

local function without(list, separator, unwanted)
    local kept = {}
    for item in (list .. separator):gmatch("(.-)" .. separator) do
        if item ~= unwanted then
            kept[#kept + 1] = item
        end
    end
    return table.concat(kept, separator)
end

local function findProgram(preferred, path)
    for _, name in ipairs({preferred, names[1], names[2]}) do
        for dir in path:gmatch("[^:]+") do
            local file = dir .. "/" .. name
            if posix.access(file, "x") and not posix.access(file .. "/.") and not posix.access(dir .. "/.muster-links") then
                return file
            end
        end
    end
end

-- Records the real program for a link that is called by its full path.
local function remember(name, program)
    local memo = links .. "/.real-" .. name
    if posix.readlink(memo) ~= program then
        os.remove(memo)
        posix.link(program, memo, true)
    end
end

local function updateVariables()
    local changed = require("FrameStk"):singleton():varT()
    if changed.LMOD_PACKAGE_PATH then -- a software stack's module may bring its own hooks
        local others = changed.LMOD_PACKAGE_PATH:expand()
        changed.LMOD_PACKAGE_PATH:set(others and others .. ":" .. links or links)
    end
    local path = changed.PATH and changed.PATH:expand()
    if not path then
        return
    end
    changed.PATH:remove(links, "all", 0, true, true)
    if findProgram(names[1], path) then
        changed.PATH:prepend(links, true, -1000)
        for _, name in ipairs(names) do
            remember(name, findProgram(name, path))
        end
    end
end

pcall(function()
    -- The site's code may use the variable to find its files.
    local others = without(os.getenv("LMOD_PACKAGE_PATH"), ":", links)
    posix.setenv("LMOD_PACKAGE_PATH", others ~= "" and others or nil, true)
    -- Unlike a named hook, this one replaces none of the site's.
    ExitHookA.register(function() pcall(updateVariables) end)
end)

-- Load the package that this file hides.
package.path = without(package.path, ";", links .. "/?.lua")
package.loaded.SitePackage = nil
return require("SitePackage")
